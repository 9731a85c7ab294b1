"""Tests that the finalizer ignores other runs' results, calls hooks once and never blocks."""

import threading

import pytest
from billiard.exceptions import WorkerLostError
from celery import chord, current_task, signals
from celery.exceptions import TaskRevokedError
from celery.worker.request import Request

from broker.client import TaskFilter
from broker.errors import AccessRefused
from broker.tasks.workflow.task_states import show_task
from broker.wire.queues import ENDS_TASKS, WORKER
from kombu_transport import task_state
from tests.kombu_transport.lifecycle.support import WAIT_S, define, history_of, lose_next_task
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def add_up(values):
    return sum(values)


@pytest.fixture
def alerts():
    return []


@pytest.fixture
def alert(app, alerts):
    def alert(request, error, traceback):
        alerts.append((request.id, type(error).__name__))

    return define(app, alert, "alert").s()


@pytest.mark.parametrize("backend", ["raftmq", "file"])
def test_result_of_earlier_run_does_not_make_lost_run_successful(
    app, url, client, start_worker, alert, alerts, backend, tmp_path
):
    if backend == "file":
        app.conf.result_backend = f"file://{tmp_path}"
    work = define(app)
    if backend == "raftmq":
        earlier = type("Run", (), {"id": "nightly", "properties": {"raftmq_run": (1, 1)}})
        app.backend.store_result("nightly", 1, "SUCCESS", request=earlier)
    else:  # other backends don't identify the run, so only an older result is ignored
        meta = {"task_id": "nightly", "status": "SUCCESS", "result": 1, "date_done": "2020-01-01"}
        app.backend.set(app.backend.get_key_for_task("nightly"), app.backend.encode(meta))
    work.apply_async(task_id="nightly", link_error=alert)
    lose_next_task(url)
    start_worker()
    assert history_of(client, "nightly", 1) == ["lost"]
    assert alerts == [("nightly", "WorkerLostError")]
    assert task_state(app, "nightly").state == "LOST"


def test_run_that_stored_its_result_completes_its_chord(app, url, client, start_worker):
    work, total = define(app), define(app, add_up, "total")
    result = chord([work.s(1), work.s(2)], total.s())()
    first = result.parent.results[0]
    run = type("Run", (), {"id": first.id, "properties": {"raftmq_run": lose_next_task(url)}})
    app.backend.store_result(first.id, 30, "SUCCESS", request=run)
    start_worker()
    assert result.get(timeout=WAIT_S) == 32
    assert history_of(client, first.id, 1) == ["success"]


def test_lost_worker_is_handled_like_lost_process(app, url, start_worker):
    calls = []

    class OwnRequest(Request):
        def on_failure(self, exc_info, *args, **kwargs):
            calls.append(("on_failure", exc_info.type))
            super().on_failure(exc_info, *args, **kwargs)

    def errback(request, error, traceback):
        calls.append(("errback", request.args))

    @signals.task_failure.connect
    def on_signal(sender, **_):
        calls.append(("signal", sender.request.id, current_task.name))

    work = define(app, Request=OwnRequest)
    result = work.apply_async((7,), link_error=define(app, errback, "errback").s())
    lose_next_task(url)
    start_worker()
    with pytest.raises(WorkerLostError):
        result.get(timeout=WAIT_S)
    assert work.delay(1).get(timeout=WAIT_S) == 1
    assert calls == [
        ("errback", [7]),
        ("on_failure", WorkerLostError),
        ("signal", result.id, work.name),
    ]


def test_retry_on_worker_lost_applies_to_lost_worker(app, url, client, start_worker):
    result = define(app, retry_on_worker_lost=True, default_retry_delay=0).delay("again")
    lose_next_task(url)
    start_worker()
    assert result.get(timeout=WAIT_S) == "again"
    assert history_of(client, result.id, 2) == ["crashed", "success"]


@pytest.mark.parametrize("backend", ["raftmq", "file"])
def test_retry_of_lost_task_keeps_its_outcome_if_it_finishes_first(
    app, url, start_worker, backend, tmp_path
):
    if backend == "file":
        app.conf.result_backend = f"file://{tmp_path}"
    has_retried, states = threading.Event(), []
    work = define(app, retry_on_worker_lost=True, on_retry=lambda *_: has_retried.set())
    result = work.delay()
    lose_next_task(url)

    def fail_in_other_worker(**_):  # this worker runs no task while it sends the retry
        states.append(result.state)
        app.backend.mark_as_failure(result.id, KeyError("last"))

    signals.after_task_publish.connect(fail_in_other_worker)
    try:
        start_worker()
        assert has_retried.wait(WAIT_S)
    finally:
        signals.after_task_publish.disconnect(fail_in_other_worker)
    assert [*states, result.state] == ["RETRY", "FAILURE"]


def test_errback_that_raises_does_not_repeat_finalization(app, start_worker, alert, alerts):
    def broken(request, error, traceback):
        alerts.append("broken")
        raise LookupError

    work = define(app)
    purged = work.apply_async(link_error=[define(app, broken, "broken").s(), alert])
    app.control.purge()
    start_worker()
    eventually(lambda: len(alerts) >= 2, WAIT_S, "both errbacks")
    assert work.delay(1).get(timeout=WAIT_S) == 1
    assert alerts == ["broken", (purged.id, "TaskRevokedError")]


def test_failing_backend_does_not_block_other_tasks(
    app, url, start_worker, alert, alerts, tmp_path, monkeypatch
):
    monkeypatch.setattr("kombu_transport.worker.finalizing.finalizer.GIVE_UP_S", 0)  # a long outage
    (store := tmp_path / "results").mkdir()
    app.conf.update(result_backend=f"file://{store}", result_backend_thread_safe=True)
    ran = threading.Event()

    def note_run():
        ran.set()

    work, other = define(app), define(app, note_run, "other", ignore_result=True)
    purged = work.apply_async(link_error=alert)
    app.control.purge()
    lost = work.apply_async(link_error=alert)
    lose_next_task(url)
    store.rmdir()
    other.delay()
    start_worker(concurrency=1)
    assert ran.wait(WAIT_S)
    assert alerts == []
    store.mkdir()
    eventually(lambda: len(alerts) >= 2, WAIT_S, "both errbacks")
    assert set(alerts) == {(purged.id, "TaskRevokedError"), (lost.id, "WorkerLostError")}
    assert isinstance(purged.result, TaskRevokedError)
    assert isinstance(lost.result, WorkerLostError)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_backend_outage_does_not_fail_task_whose_retry_was_sent(
    app, client, start_worker, alert, alerts, tmp_path
):
    (store := tmp_path / "results").mkdir()
    app.conf.update(result_backend=f"file://{store}", result_backend_thread_safe=True)

    def retry_later(self):
        store.rmdir()
        raise self.retry(countdown=600)

    result = define(app, retry_later, bind=True).apply_async(link_error=alert)
    start_worker()
    assert history_of(client, result.id, 1) == ["retry"]
    assert alerts == []


def test_broker_url_may_be_set_when_worker_initializes(app, url):
    app.conf.broker_url = "memory://"

    @signals.worker_init.connect
    def set_url(**_):
        app.conf.broker_url = url

    worker = app.WorkController(pool="threads", hostname="w1@test")
    assert hasattr(worker.consumer, "raftmq")


class CardDeclined(ValueError):
    def __init__(self, *, code):
        super().__init__(f"declined: {code}")


def test_unpicklable_exception_is_recorded_under_its_own_class(app, client, start_worker):
    def pay():
        raise CardDeclined(code="stolen")

    result = define(app, pay).delay()
    start_worker()
    history_of(client, result.id, 1)
    (run,) = client.tasks.runs(TaskFilter(task_id=result.id))
    assert (run.error, run.message) == ("CardDeclined", "declined: stolen")


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_exception_too_large_to_store_still_fails_task(app, client, start_worker):
    def fail():
        raise KeyError("x" * (17 << 20))

    result = define(app, fail).delay()
    start_worker(pool="threads", loglevel="CRITICAL")
    result.get(timeout=60, propagate=False)
    assert result.state == "FAILURE"
    assert history_of(client, result.id, 1) == ["failure"]


def test_task_registered_after_start_is_tracked(app, client, start_worker):
    worker = start_worker()
    work = define(app)
    worker.consumer.update_strategies()
    result = work.delay(3)
    assert result.get(timeout=WAIT_S) == 3
    assert history_of(client, result.id, 1) == ["success"]


def test_custom_strategy_skips_removed_tasks_and_records_runs(app, client, start_worker):
    received = []

    def strategy(task, app, consumer):
        """Bypass Celery's pool callbacks, as the strategy of celery-batches does."""

        def handle(message, body, ack, reject, callbacks):
            request = task.Request(message, on_ack=ack, app=app, task=task)
            received.append(request.id)
            app.backend.mark_as_done(request.id, "counted")
            request.acknowledge()

        return handle

    work = define(app, Strategy=staticmethod(strategy), acks_late=True)
    purged = work.delay()
    app.control.purge()
    start_worker()
    eventually(purged.ready, WAIT_S, "the purged task's state")
    result = work.delay()
    assert history_of(client, result.id, 1) == ["success"]
    assert received == [result.id]


def test_lost_task_is_shown_without_permission_to_read_messages(app, url, client, monkeypatch):
    def refuse(*_, **__):
        raise AccessRefused("the role monitor may not read messages")

    result = define(app).delay()
    lose_next_task(url, arguments={WORKER: "w1@web1", ENDS_TASKS: True})
    monkeypatch.setattr(client, "message", refuse)
    eventually(lambda: show_task(client, result.id).state == "LOST", WAIT_S, "the lost task")
    assert show_task(client, result.id).lost.worker == "w1@web1"
