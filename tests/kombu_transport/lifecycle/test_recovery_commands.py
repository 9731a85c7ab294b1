"""Tests of retrying, erasing, listing and showing tasks that have dead letters or later steps."""

import pytest

from broker.actions.tasks.erase import EraseRuns
from broker.actions.tasks.retry import Again, retry_task
from broker.client import TaskFilter
from broker.errors import PreconditionFailed
from broker.tasks.workflow.builder import TimelineBuilder
from broker.wire.live_tasks import LiveFilter, Stage
from broker.wire.queues import FAILED_TASKS
from broker.wire.task_ends import KEPT_BYTES_MAX
from kombu_transport import safe_defaults
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually
from tests.support.full_history import enable_history

pytestmark = pytest.mark.slow

LARGE = "x" * KEPT_BYTES_MAX
TENANT = {"x-key": "tenant"}


@pytest.fixture
def pay(app):
    safe_defaults(app, keep_failed=True)
    app.conf.result_extended = True

    @app.task(name="pay", bind=True, shared=False, is_broken=False)
    def pay(self, order):
        if self.is_broken:
            raise KeyError

    return pay


def wait_for_message(client, id, queue):
    def is_there():
        return [each.queue for each in client.find_tasks([id])[id]] == [queue]

    eventually(is_there, WAIT_S, f"the task in {queue}")


@pytest.fixture
def fail(client, pay, start_worker):
    """Return a function that runs a workflow until its task with the ID "first" has failed."""

    def fail(workflow):
        pay.is_broken = True
        start_worker()
        result = workflow.delay()
        history_of(client, "first", 1)
        wait_for_message(client, "first", FAILED_TASKS)
        pay.is_broken = False
        return result

    return fail


@pytest.fixture
def expire(client, pay, start_worker):
    """Return a function that lets the task with the ID "first" expire into the queue "dead"."""

    def expire(**options):
        client.declare_queue("dead")
        route = {"dead-letter-exchange": "", "dead-letter-routing-key": "dead"}
        client.set_policy("dead", "^celery$", route)
        start_worker()
        pay.delay(0).get(timeout=WAIT_S)
        client.pause_queue("celery")
        pay.apply_async(("ann",), task_id="first", expires=0.05, headers=TENANT, **options)
        wait_for_message(client, "first", "dead")
        client.resume_queue("celery")
        assert history_of(client, "first", 1) == ["revoked"]
        eventually(pay.AsyncResult("first").ready, WAIT_S, "the result")

    return expire


def retry(client, **options):
    id = retry_task(client, "first", Again(**options), "test").task_id
    assert history_of(client, id, 1) == ["success"]
    return next(client.tasks.runs(TaskFilter(task_id=id)))


@pytest.mark.parametrize("keeps_arguments", [True, False])
def test_retry_continues_chain_from_kept_message(client, pay, fail, keeps_arguments):
    pay.keep_arguments = keeps_arguments
    result = fail(pay.s(LARGE if keeps_arguments else 1).set(task_id="first") | pay.s())
    assert retry(client) == retry(client)
    assert history_of(client, result.id, 1) == ["success"]
    assert not client.browse(FAILED_TASKS).messages


def test_rebuilt_retry_keeps_fairness_key(client, pay, fail):
    pay.keep_arguments = False
    fail(pay.s(1).set(task_id="first", headers=TENANT))
    client.purge_queue(FAILED_TASKS)
    assert retry(client).key == "tenant"


def delete_history(single, client):
    client.tasks.keep(keep_ms=0)
    try:
        eventually(lambda: client.tasks.size().oldest_ms is None, WAIT_S, "an empty history")
    finally:
        enable_history(single)


def test_retry_of_task_deleted_from_history_removes_dead_letter(single, client, pay, fail):
    fail(pay.s(1).set(task_id="first"))
    delete_history(single, client)
    retry(client)
    assert not client.browse(FAILED_TASKS).messages


def test_retry_of_task_deleted_from_history_continues_chain(single, client, pay, fail):
    result = fail(pay.s(1).set(task_id="first") | pay.s())
    delete_history(single, client)
    retry(client)
    assert history_of(client, result.id, 1) == ["success"]


def test_retry_of_expired_task_keeps_fairness_key_and_removes_dead_letter(client, expire):
    expire()
    assert (retry(client).key, client.browse("dead").messages) == ("tenant", [])


def test_retry_of_expired_task_needs_force_to_discard_callback(client, pay, expire):
    expire(link=pay.s())
    with pytest.raises(PreconditionFailed, match="queue redrive dead"):
        retry(client)
    retry(client, force=True)


@pytest.mark.parametrize("filters", [{"key": "tenant"}, {"containing": "ann"}])
def test_erasure_deletes_dead_letter_of_expired_task(client, expire, filters):
    expire()
    for dry_run in (True, False):
        erased = EraseRuns(**filters, dry_run=dry_run).act(client)
        assert (erased.dead_letters, erased.remaining.messages) == (1, {})
    assert not client.browse("dead").messages


@pytest.mark.parametrize(
    "filters", [{"key": "tenant"}, {"containing": "ann"}, {"key": "tenant", "containing": "ann"}]
)
def test_erasure_by_filter_reports_unsearched_workflow_data(client, filters):
    action = EraseRuns(**filters)
    for output in (action.plan(client).notes, action.report(client, action.act(client))):
        assert ("not searched: failed chords" in str(output)) == ("key" in filters)


@pytest.mark.parametrize(
    ("deaths", "count"), [([1, 0, 1], 3), ([1] * 9 + [0], 10), ([1] * 10, 0)], ids=str
)
def test_dead_letters_do_not_hide_queued_tasks(client, pay, deaths, count):
    for is_dead in deaths:
        pay.apply_async((1,), headers={"x-death": [{"queue": "delay"}]} if is_dead else {})
    assert client.tasks.scan(Stage.WAITING, LiveFilter(), limit=0).matched == count
    assert len(client.tasks.scan(Stage.WAITING, LiveFilter()).rows) == count


def test_unsent_step_does_not_blame_retried_failure(client, pay, fail):
    last = fail(pay.s(1).set(task_id="first") | pay.s().set(queue="idle") | pay.s())
    retry(client)
    wait_for_message(client, last.parent.id, "idle")
    timeline = TimelineBuilder(client, last.id, 10).build()
    assert [each.task_id for each in timeline.before] == [last.parent.id]
    assert "queue idle" in timeline.sentence
