"""Tests for deciding whether a task that a worker has received is running."""

from typing import Any

from broker.tasks.task_list.on_workers import classify, classify_sessions, position_of
from broker.wire.live_tasks import LiveFilter, LiveTask

NOW_MS = 1_000_000


def delivered(id: str, ago_ms: int, **fields: Any) -> LiveTask:
    given = {"due_ms": 0, "retries": 0, "delivered_ms": NOW_MS - ago_ms, **fields}
    return LiveTask("q", NOW_MS - ago_ms, 0, task_id=id, **given)


def states(rows: list[LiveTask], **report: Any) -> dict[str, str]:
    tasks = sorted(classify(rows, "w1", report, NOW_MS), key=position_of)
    return {task.task_id: f"{task.state} {task.detail}".strip() for task in tasks}


def test_oldest_deliveries_fill_slots_that_known_runs_leave() -> None:
    rows = [delivered("d", 1, has_started=True), *map(delivered, "cba", (2, 3, 4))]
    found = states(rows, running=3, free=0, reserved=1, tasks=[["c", "t", NOW_MS]])
    assert found == {"c": "running", "a": "running", "b": "queued reserved", "d": "running"}


def test_filtered_out_task_still_occupies_its_slot() -> None:
    rows = [delivered("a", 2, is_match=False), delivered("b", 1)]
    assert states(rows, running=0, free=1, reserved=0) == {"b": "queued reserved"}


def test_tasks_behind_worker_rate_limit_are_not_running() -> None:
    assert states([delivered("a", 1)], running=0, free=4, reserved=1) == {"a": "queued reserved"}


def test_tasks_of_consumer_without_valid_report_are_reserved() -> None:
    assert states([delivered("a", 1)], running="x", tasks=7, hung=1) == {"a": "queued reserved"}


def test_longest_run_is_first_and_hung_run_is_marked() -> None:
    found = states(
        [delivered("a", 9000), delivered("b", 8000)],
        tasks=[["a", "t", NOW_MS - 10], ["b", "t", NOW_MS - 8000]],
        hung=[{"task_id": "b", "task": "t", "ran_s": 8}],
    )
    assert list(found.items()) == [("b", "running hung"), ("a", "running")]


def test_report_of_previous_attempt_does_not_make_retry_running() -> None:
    retry = delivered("a", 100, retries=1, due_ms=NOW_MS + 3000)
    assert states([retry], tasks=[["a", "t", NOW_MS - 500]]) == {"a": "retrying reserved"}
    # An operator has run it ahead of its due time.
    assert states([retry], tasks=[["a", "t", NOW_MS - 50]]) == {"a": "running"}


def test_abandoned_session_of_reconnected_worker_runs_nothing() -> None:
    """A restarted node keeps the old session for its grace period, but not its report."""
    process = {"hostname": "web1", "pid": "7"}
    report = {"worker": "w1", "tasks": [["a", "t", NOW_MS - 9]], "detached": {"a": "q"}}
    sessions = [
        {"id": 1, "connected": False, "client": process, "info": {}},
        {"id": 2, "connected": True, "client": process, "info": report},
        {"id": 3, "connected": True, "client": {}, "info": {"detached": 7, "tasks": 7}},
    ]
    rows = {1: [delivered("a", 10), delivered("b", 10)]}
    found = classify_sessions(sessions, rows, LiveFilter(), NOW_MS)
    assert [(t.task_id, t.worker) for t in found if t.state == "running"] == [("a", "w1")]
    before_reconnect = classify_sessions(sessions[:1], rows, LiveFilter(), NOW_MS)
    assert [task.state for task in before_reconnect] == ["queued", "queued"]


def test_adopted_run_is_listed_once() -> None:
    report = {"worker": "w1", "tasks": [["a", "t", NOW_MS - 9]], "detached": {"a": "q"}}
    sessions = [{"id": 1, "connected": True, "client": {}, "info": report}]
    rows = {1: [delivered("a", 1, has_started=True)]}
    (found,) = classify_sessions(sessions, rows, LiveFilter(), NOW_MS)
    assert (found.begun_ms, found.message_id) == (NOW_MS - 9, NOW_MS - 1)
