"""Tests of retries, redrives, routers and queue deletion together with other task features."""

from contextlib import suppress
from fractions import Fraction

import pytest
from celery import Task, chord, states
from celery.exceptions import ChordError, Retry, TaskRevokedError
from kombu import Exchange, Queue

from broker.client import EndState, TaskFilter
from broker.errors import NotFound
from broker.tasks.repair.erase import erase_runs
from broker.tasks.repair.retry import run_again
from broker.wire.queues import FAILED_TASKS
from kombu_transport import safe_defaults, singleton, unique
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

RETRY_ONCE = {"autoretry_for": (KeyError,), "max_retries": 1, "default_retry_delay": 0}


@pytest.fixture(autouse=True)
def keep_failed(app):
    safe_defaults(app, keep_failed=True)


def wait_for_messages(client, queue, count):
    def ids():
        with suppress(NotFound):
            messages = client.browse(queue).messages
            return sum(each.calls or 1 for each in messages) == count and [m.id for m in messages]

    return eventually(ids, WAIT_S, f"{count} calls in {queue}")


def move(client, source, count, target="celery"):
    client.move_messages(source, wait_for_messages(client, source, count), "", target)


@pytest.mark.parametrize("throw", [True, False])
def test_failure_of_retry_is_not_overwritten_by_slower_first_run(app, client, start_worker, throw):
    @app.task(bind=True, shared=False, max_retries=1)
    def failing(self):
        try:
            raise self.retry(exc=KeyError(), countdown=0, throw=throw)
        except Retry:
            history_of(client, self.request.id, 1)
            raise

    start_worker(pool="threads", concurrency=2)
    id = failing.delay().id
    assert history_of(client, id, 2) == ["retry", "failure"]
    assert app.backend.get_task_meta(id, cache=False)["status"] == states.FAILURE


@pytest.mark.parametrize(("is_ignored", "state"), [(False, states.RETRY), (True, states.PENDING)])
def test_waiting_retry_shows_its_cause(app, client, start_worker, is_ignored, state):
    @app.task(shared=False, autoretry_for=(KeyError,), ignore_result=is_ignored)
    def failing():
        raise KeyError("price")

    failing.store_errors_even_if_ignored = False
    start_worker()
    result = app.AsyncResult(failing.delay().id)
    assert history_of(client, result.id, 1) == ["retry"]
    assert result.state == state
    if not is_ignored:
        assert repr(result.result) == "KeyError('price')" and "in failing" in result.traceback


def test_redriven_task_that_exhausts_its_retries_is_kept_again(app, client, start_worker):
    @app.task(shared=False, **RETRY_ONCE)
    def failing():
        raise KeyError

    start_worker()
    id = failing.delay().id
    move(client, FAILED_TASKS, 1)
    assert history_of(client, id, 4) == ["retry", "failure"] * 2
    assert len(wait_for_messages(client, FAILED_TASKS, 1)) == 1


def test_redriven_part_repairs_its_chord_after_a_retry(app, client, start_worker):
    attempts = iter(range(4))

    @app.task(shared=False, **RETRY_ONCE)
    def part():
        return {3: "repaired"}[next(attempts)]

    @app.task(shared=False)
    def body(values):
        return values

    start_worker()
    result = chord([part.s(), body.s(2)], body.s())()
    assert isinstance(result.get(timeout=WAIT_S, propagate=False), ChordError)
    move(client, FAILED_TASKS, 1)
    assert history_of(client, result.id, 2) == ["failure", "success"]
    assert app.backend.get_task_meta(result.id, cache=False)["result"] == ["repaired", 2]


@pytest.fixture
def render(app):
    @unique(app.task, key=(), bind=True, shared=False, is_broken=False, versions=[])
    def render(self, version):
        if self.is_broken:
            raise KeyError(version)
        self.versions.append(version)
        return version

    return render


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("recovery", ["redrive", "retry"])
def test_recovered_unique_task_ends_with_newest_arguments(
    client, start_worker, render, recovery, is_paused
):
    render.is_broken = True
    start_worker()
    for version in (1, 2, 3):
        assert history_of(client, render.delay(version).id, 1) == ["failure"]
    wait_for_messages(client, FAILED_TASKS, 3)
    render.is_broken = False
    if is_paused:
        client.pause_queue("celery")
    if recovery == "redrive":
        move(client, FAILED_TASKS, 3)
    else:
        assert run_again(client, TaskFilter())["sent"] == 3
    if is_paused:
        wait_for_messages(client, "celery", 3)
        client.resume_queue("celery")
    eventually(lambda: len(list(client.tasks.runs())) == 6, WAIT_S, "all final states")
    assert render.versions[-1] == 3


def test_unique_calls_moved_one_by_one_run_with_newest_arguments(client, start_worker, render):
    client.declare_queue("celery")
    results = []
    for version in (1, 2):
        results.append(render.apply_async([version], queue="other"))
        move(client, "other", 1)
        wait_for_messages(client, "celery", version)
    start_worker(queues=["celery"])
    assert [each.get(timeout=WAIT_S) for each in results] == [2, 2]


def test_retry_with_another_key_is_not_merged_under_the_old_one(app, start_worker):
    @unique(app.task, key="page", bind=True, shared=False)
    def fetch(self, page, follow=False):
        if follow:
            fetch.delay(page)
            raise self.retry(args=[page + 1], countdown=0)
        return page

    start_worker()
    assert fetch.delay(1, True).get(timeout=WAIT_S) == 2


def test_unique_task_gets_fairness_key_from_router(app, start_worker):
    routed = []

    def by_customer(name, args, kwargs, options, **extra):
        routed.append(name)
        return {"headers": {"x-key": f"customer-{args[0]}"}}

    @unique(app.task, bind=True, shared=False)
    def sync(self, customer):
        return [self.request.get(name) for name in ("x-key", "x-unique-task")]

    app.conf.task_routes = [by_customer]
    result = sync.delay(7)
    assert routed == [sync.name]
    start_worker()
    assert result.get(timeout=WAIT_S) == ["customer-7", sync.unique_id(7)]


def test_deleting_queue_finalizes_task_that_came_from_delay_queue(app, client, start_worker):
    @app.task(shared=False)
    def later():
        pass

    start_worker()
    later.delay().get(timeout=WAIT_S)
    client.pause_queue("celery")
    arguments = {
        "x-message-ttl": 1,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "celery",
    }
    result = later.apply_async(queue=Queue("delay", routing_key="delay", queue_arguments=arguments))
    wait_for_messages(client, "celery", 1)
    app.control.cancel_consumer("celery", reply=True, limit=1, timeout=WAIT_S)
    client.delete_queue("celery")
    assert history_of(client, result.id, 1) == ["revoked"]
    app.control.add_consumer("celery")
    assert isinstance(result.get(timeout=WAIT_S, propagate=False), TaskRevokedError)


def test_skipped_singleton_honors_ignore_result_of_its_call(app, start_worker):
    @singleton(app.task, key=(), on_running="skip", shared=False, ignore_result=True)
    def report():
        second = report.apply_async(ignore_result=False)
        eventually(second.ready, WAIT_S, "the second call to be skipped")
        return second.state

    start_worker(pool="threads", concurrency=2)
    assert report.apply_async(ignore_result=False).get(timeout=2 * WAIT_S) == states.REVOKED


def test_retry_keeps_unique_id_that_the_caller_chose(app, start_worker):
    @unique(app.task, bind=True, shared=False)
    def fetch(self, page):
        if page == 1:
            raise self.retry(args=[2], countdown=0)
        return self.request.get("x-unique-task")

    start_worker()
    assert fetch.apply_async([1], headers={"x-unique-task": "own"}).get(timeout=WAIT_S) == "own"


def test_call_without_result_continues_its_chain_after_two_merges(app, start_worker):
    @unique(app.task, key=(), bind=True, shared=False, ignore_result=True)
    def refresh(self, version):
        if version == 2:
            refresh.delay(3)
            raise self.retry(countdown=0)

    @app.task(shared=False)
    def notify():
        return "sent"

    id = (refresh.si(1) | notify.si()).delay().id
    refresh.delay(2)
    start_worker()
    assert app.AsyncResult(id).get(timeout=2 * WAIT_S) == "sent"


def test_redriven_merged_call_does_not_copy_the_earlier_failure(app, client, start_worker):
    @app.task(shared=False)
    def replacement(version):
        return version

    @unique(app.task, key=(), bind=True, shared=False)
    def refresh(self, version):
        if not self.request.get("x-death"):
            raise KeyError(version)
        return self.replace(replacement.s(version).set(countdown=2))

    start_worker(pool="threads", concurrency=2)
    ids = []
    for version in (1, 2):
        ids.append(refresh.delay(version).id)
        history_of(client, ids[-1], 1)
    client.pause_queue("celery")
    move(client, FAILED_TASKS, 2)
    wait_for_messages(client, "celery", 2)
    client.resume_queue("celery")
    eventually(lambda: app.AsyncResult(ids[0]).result == 2, WAIT_S, "the replacement's result")


@pytest.mark.parametrize("backend", ["raftmq", "file"])
def test_pickled_arguments_do_not_prevent_json_results(app, start_worker, tmp_path, backend):
    app.conf.update(task_serializer="pickle", accept_content=["json", "pickle"])
    if backend == "file":
        app.conf.result_backend = tmp_path.as_uri()

    @app.task(shared=False)
    def invert(value):
        return float(1 / value)

    start_worker()
    assert invert.delay(Fraction(1, 4)).get(timeout=WAIT_S) == 4
    with pytest.raises(ZeroDivisionError):
        invert.delay(Fraction(0)).get(timeout=WAIT_S)


def test_erasing_failures_keeps_the_pickled_result_of_a_success(app, client, start_worker):
    app.conf.update(result_serializer="pickle", accept_content=["json", "pickle"])
    attempts = iter(range(4))

    @app.task(shared=False)
    def flaky():
        return {1: "fixed"}[next(attempts)]

    start_worker()
    fixed = flaky.delay().id
    move(client, FAILED_TASKS, 1)
    assert history_of(client, fixed, 2) == ["failure", "success"]
    failed = flaky.delay().id
    assert history_of(client, failed, 1) == ["failure"]
    flaky.apply_async(task_id=fixed)  # a duplicate fails, but does not overwrite the success
    history_of(client, fixed, 3)
    latest = next(iter(client.tasks.runs(TaskFilter(task_id=failed)))).ended_ms
    for since_ms in (latest, 0):
        erase_runs(client, TaskFilter(states=(EndState.FAILURE,), since_ms=since_ms))
    assert [app.AsyncResult(id).state for id in (fixed, failed)] == [states.SUCCESS, states.PENDING]


@pytest.mark.parametrize("is_default", [True, False])
def test_singleton_keeps_the_task_class_and_takes_its_lock(app, start_worker, is_default):
    class InContext(Task):
        def __call__(self):
            return ["in context", self.run()]

    if is_default:
        app.task_cls = InContext

    @singleton(app.task, bind=True, shared=False, base=None if is_default else InContext)
    def is_locked(self):
        return self.check_lock() > 0

    start_worker()
    assert is_locked.delay().get(timeout=WAIT_S) == ["in context", True]


def test_singleton_keeps_its_lock_in_a_task_class_that_calls_super(app, start_worker):
    class Delegating(Task):
        def __call__(self):
            return super().__call__()

    app.task_cls = Delegating

    @singleton(app.task, bind=True, shared=False)
    def is_locked(self):
        return self.check_lock() > 0

    start_worker()
    assert is_locked.delay().get(timeout=WAIT_S) is True


@pytest.mark.parametrize("kind", ["topic", "fanout"])
def test_waiting_singleton_is_not_copied_to_other_queues(app, client, start_worker, kind):
    app.conf.task_queues = [Queue("celery", Exchange("all", kind), routing_key="a.#")]

    @singleton(app.task, key=lambda: "key", name="domain", countdown=0.1, shared=False)
    def report():
        return "done"

    start_worker()
    client.declare_queue("audit")
    client.bind_queue("audit", "all", "a.#")
    with client.lock("key", domain="domain"):
        result = report.apply_async(routing_key="a.b")
        attempts = TaskFilter(task_id=result.id)
        eventually(lambda: len(list(client.tasks.runs(attempts))) >= 2, WAIT_S, "two attempts")
    assert result.get(timeout=WAIT_S) == "done"
    assert len(client.browse("audit").messages) == 1


@pytest.mark.parametrize(
    ("options", "wait_s"), [({"eta_lead": 1}, 3600), ({"unknown_task_wait": 0}, 0)]
)
def test_safe_defaults_lets_unknown_task_wait_unless_set(
    app, client, start_worker, options, wait_s
):
    app.conf.broker_transport_options = options
    start_worker()
    result = app.send_task("next release")
    if not wait_s:
        assert type(result.get(timeout=WAIT_S, propagate=False)).__name__ == "NotRegistered"
        return
    eventually(
        lambda: result.ready() or client.browse("celery", "scheduled").messages, WAIT_S, "a decline"
    )
    assert result.state == "PENDING"


def test_worker_logs_only_serious_settings(app, start_worker, caplog):
    options = {"deadletter_queue": "lost", "visibility_timeout": 60}
    app.conf.update(broker_transport_options=options, task_default_priority=3)
    app.conf.worker_hijack_root_logger = False
    caplog.set_level("INFO", "kombu_transport.config")
    start_worker()
    assert "deadletter_queue" in caplog.text
    assert caplog.text.count("reverse your task priorities") == 1
    assert "visibility_timeout" not in caplog.text


@pytest.mark.parametrize(("protocol", "warnings"), [(1, 1), (2, 0)])
def test_worker_warns_about_protocol_1(app, start_worker, caplog, protocol, warnings):
    app.conf.update(task_protocol=protocol, worker_hijack_root_logger=False)
    caplog.set_level("WARNING", "kombu_transport.config")
    start_worker()
    assert caplog.text.count("need task_protocol=2") == warnings


@pytest.mark.parametrize("sender_protocol", [1, 2])
def test_retry_with_protocol_1_is_not_dropped_as_a_duplicate(app, start_worker, sender_protocol):
    app.conf.task_protocol = sender_protocol

    @app.task(bind=True, shared=False, **RETRY_ONCE)
    def flaky(self):
        return {1: "retried"}[self.request.retries]

    result = flaky.apply_async(headers={"x-deduplication-id": "a"})
    app.conf.task_protocol = 1
    del app.amqp.create_task_message  # caches the protocol
    start_worker()
    assert result.get(timeout=WAIT_S) == "retried"


def test_erasing_revoked_runs_keeps_the_result_of_a_later_success(app, client, start_worker):
    @app.task(shared=False)
    def report():
        return "done"

    ids = [report.apply_async(expiration=0.001).id for _ in range(2)]
    assert [history_of(client, id, 1) for id in ids] == [["revoked"]] * 2
    start_worker()
    eventually(lambda: all(app.AsyncResult(id).ready() for id in ids), WAIT_S, "final states")
    report.apply_async(task_id=ids[0])
    assert history_of(client, ids[0], 2) == ["revoked", "success"]
    erase_runs(client, TaskFilter(states=(EndState.REVOKED,)))
    assert [app.AsyncResult(id).state for id in ids] == [states.SUCCESS, states.PENDING]
