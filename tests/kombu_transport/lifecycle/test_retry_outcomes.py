"""Tests that each failure cause reports how its retries ended, with a real node and worker."""

import msgspec
import pytest

from broker.actions.tasks.history import ListFailures, ShowTaskStats
from broker.actions.tasks.retry import Again, retry_task
from broker.client import TaskFilter, run_again
from broker.tasks.lookup import retry_outcomes
from broker.tasks.lookup.outcome_views import RetryCounts
from broker.tasks.repair.retry import SENT_KEY, Note
from broker.tasks.repair.retry_message import retry_id
from broker.wire.task_ends import EndState, TaskEnd
from broker.wire.tasks import FINE_MS
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def wait_for(client, error, retries, **options):
    """Wait until the cause with this error has these retry counts, and return it."""

    def find():
        causes = ListFailures(**options).act(client)
        return next((e for e in causes if (e.error, e.retries) == (error, retries)), None)

    return eventually(find, 20, f"{error} with {retries}")


def text(client):
    action = ListFailures()
    return action.text(action.act(client))


@pytest.mark.parametrize("has_backend", [True, False])
def test_cause_is_resolved_once_all_retries_succeed(app, client, start_worker, has_backend):
    broken = {1: KeyError, 2: KeyError, 3: KeyError, 4: OSError}

    @app.task(name="pay", ignore_result=not has_backend, shared=False)
    def pay(order):
        if order in broken:
            raise broken[order](order)

    ids = [pay.delay(order).id for order in broken]
    start_worker()
    wait_for(client, "OSError", RetryCounts(not_retried=1))
    assert "not retried" in text(client) and "retry the tasks" in text(client)

    del broken[1], broken[2]
    client.pause_queue("celery")
    retry_task(client, ids[0], Again(force=True), "test")
    wait_for(client, "KeyError", RetryCounts(pending=1, not_retried=2))
    run_again(client, TaskFilter(error="KeyError"))
    assert not wait_for(client, "KeyError", RetryCounts(pending=3)).resolved
    assert "retry the tasks" not in text(client)
    client.resume_queue("celery")
    counts = RetryCounts(succeeded=2, failed_again=1, not_retried=1)
    cause = wait_for(client, "KeyError", counts)
    assert (cause.resolved, cause.tasks) == (False, RetryCounts(succeeded=2, failed_again=1))

    broken.clear()
    run_again(client, TaskFilter(error="KeyError"))
    assert wait_for(client, "KeyError", RetryCounts(succeeded=3, failed_again=1)).resolved
    assert "resolved: 3 succeeded  " in text(client)
    assert "--cause 'OSError: #'" in text(client)
    run_again(client, TaskFilter(error="OSError"))
    wait_for(client, "OSError", RetryCounts(succeeded=1))
    assert text(client).endswith("All of these failures are resolved.")


def test_chord_body_is_counted_as_not_retryable(client):
    client.tasks.record("q", TaskEnd("total", "a", EndState.FAILURE, error="ChordError"))
    assert wait_for(client, "ChordError", RetryCounts(not_retried=1)).chord_bodies == 1


def test_statistics_tell_crashes_from_retries(client):
    for id, error in zip("abc", ("WorkerLostError", "WorkerLostError", "OSError"), strict=True):
        client.tasks.record("q", TaskEnd("resize", id, EndState.RETRY, error=error))
    action = ShowTaskStats()
    summary, *_, row = action.text(action.act(client)).splitlines()
    assert summary.endswith("none failed, 2 crashed")
    assert row.split()[-4:] == ["1", "2", "0", "WorkerLostError"]


def test_runs_beyond_limit_are_reported_as_unchecked(client, monkeypatch):
    monkeypatch.setattr(retry_outcomes, "CHECKED_MAX", 2)
    for id in "abc":
        client.tasks.record("q", TaskEnd("pay", id, EndState.FAILURE, error="KeyError"))
    client.tasks.record("q", TaskEnd("pay", "d", EndState.RETRY, error="OSError"))
    assert not wait_for(client, "KeyError", RetryCounts(not_retried=2, unchecked=1)).resolved
    assert "--check-all" in text(client)
    wait_for(client, "KeyError", RetryCounts(not_retried=3), check_all=True)
    wait_for(client, "OSError", None, state="retry")


def test_retry_record_that_names_failed_run_itself_ends_the_check(client):
    client.tasks.record("q", TaskEnd("pay", "a", EndState.FAILURE, error="KeyError"))
    (run,) = client.tasks.runs(TaskFilter())
    client.results.put(SENT_KEY + retry_id(run), msgspec.json.encode(Note("a", "q")))
    assert not wait_for(client, "KeyError", RetryCounts(failed_again=1)).resolved


def record_runs(client, id, *states):
    """Record runs of one task, each in a later millisecond, without storing a result."""
    for state in states:
        error = "KeyError" if state is EndState.FAILURE else ""
        client.tasks.record("q", TaskEnd("pay", id, state, error=error))
        last_ms = next(client.tasks.runs()).ended_ms
        eventually(lambda ms=last_ms: client.tasks.read_slices(FINE_MS, ms)[1] > ms, 20, "a tick")


def test_later_runs_with_same_id_count_as_in_bulk_retry(client):
    record_runs(client, "fixed", EndState.FAILURE, EndState.SUCCESS)
    (cause,) = ListFailures().act(client)
    assert (cause.retries, cause.resolved) == (RetryCounts(succeeded=1), True)

    record_runs(client, "broke", EndState.SUCCESS, EndState.FAILURE)
    record_runs(client, "twice", EndState.FAILURE, EndState.FAILURE)
    record_runs(client, "revoked", EndState.FAILURE, EndState.REVOKED)
    (cause,) = ListFailures().act(client)
    assert cause.retries == RetryCounts(succeeded=1, failed_again=1, dropped=1, not_retried=2)
    assert cause.tasks == RetryCounts(succeeded=1, failed_again=1, dropped=1, not_retried=1)
    counts = run_again(client, TaskFilter(), dry_run=True)
    assert (counts["succeeded"], counts["already"], counts["without_message"]) == (1, 2, 2)


def test_runs_are_unchecked_if_later_runs_cost_too_much(client, monkeypatch):
    monkeypatch.setattr(retry_outcomes, "LATER_RUNS_US", 20)
    for id in "ab":
        record_runs(client, id, EndState.FAILURE, EndState.SUCCESS)
    assert ListFailures().act(client)[0].retries == RetryCounts(unchecked=2)
    assert ListFailures(check_all=True).act(client)[0].resolved
