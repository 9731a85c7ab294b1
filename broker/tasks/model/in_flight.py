"""Decides which of the tasks that have been delivered to a worker are running.

With late acknowledgement the broker is not notified when a task starts. A worker reports only its
oldest running tasks, every few seconds. For the others, the state follows from the worker's
concurrency, because it starts tasks in the order in which it received them.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from broker.tasks.model.status import SLACK_MS
from broker.wire.live_tasks import LiveTask
from broker.wire.status import process_key

Report = Mapping[str, Any]
Running = dict[tuple[str, int], int | None]
"""The start time of each running task, or None if it is unknown, by queue and message ID."""


class DetachedRun(NamedTuple):
    """A run that a worker started before it reconnected, which only its own report shows.

    With late acknowledgement, its message has been requeued or revoked, but the run continues and
    occupies one of the worker's slots.
    """

    task_id: str
    task: str
    queue: str
    begun_ms: int


def worker_reports(sessions: Sequence[Report]) -> dict[int, Report]:
    """Return the report of each session by ID. A session's `worker` defaults to its host:pid."""
    workers = (each for each in sessions if each["connected"] and "worker" in each["info"])
    reconnected = {process_key(each["client"]) for each in workers}
    reports: dict[int, Report] = {}
    for session in sessions:
        report = session["info"]
        is_superseded = not session["connected"] and process_key(session["client"]) in reconnected
        name = str(report.get("worker") or _process_of(session))
        reports[session["id"]] = {**({} if is_superseded else report), "worker": name}
    return reports


def running_tasks(rows: Sequence[LiveTask], report: Report, now_ms: int) -> Running:
    """Return the running ones among all the tasks that are in flight to one worker."""
    running, detached = _known_runs(rows, report, now_ms)
    free = _usable_slots(report) - len(running) - detached
    for row in sorted(rows, key=lambda row: (max(row.delivered_ms, row.due_ms), row.message_id)):
        # A task is delivered shortly before its ETA.
        if free > 0 and row.due_ms <= now_ms and (row.queue, row.message_id) not in running:
            running[row.queue, row.message_id], free = None, free - 1
    return running


def _known_runs(rows: Sequence[LiveTask], report: Report, now_ms: int) -> tuple[Running, int]:
    """Return the tasks that are known to have started, and the number of detached runs."""
    reported, detached = started_tasks(report), detached_runs(report)
    for row in rows:
        if row.has_started:  # the worker has adopted the redelivery of an early-acknowledged task
            detached.pop(row.task_id, None)
    for id, run in detached.items():
        if reported.get(id) == run.begun_ms:  # its redelivery has not started
            del reported[id]
    running: Running = {}
    for row in rows:
        begun_ms = reported.get(row.task_id, 0)
        if (is_reported := _is_this_attempt(row, begun_ms, now_ms)) or row.has_started:
            running[row.queue, row.message_id] = begun_ms if is_reported else None
    return running, len(detached)


def started_tasks(report: Report) -> dict[str, int]:
    """Return the start time of each task in a worker's report, by task id.

    Any client can send a report, so a malformed one yields an empty dict.
    """
    with suppress(TypeError, ValueError, OverflowError):
        return {str(id): int(started_ms) for id, _, started_ms in report.get("tasks", ())}
    return {}


def detached_runs(report: Mapping[str, Any]) -> dict[str, DetachedRun]:
    """Return the detached runs in a worker's report by task ID, or none if it is malformed."""
    with suppress(TypeError, ValueError, OverflowError):
        queues = dict(report.get("detached", ()))
        # The oldest run comes last and wins, because a redelivery may be running too.
        return {
            str(id): DetachedRun(str(id), str(task), str(queues[id]), int(begun_ms))
            for id, task, begun_ms in reversed(report.get("tasks", ()) if queues else ())
            if id in queues
        }
    return {}


def _process_of(session: Report) -> str:
    return f"{session['client'].get('hostname', '?')}:{session['client'].get('pid', '?')}"


def _is_this_attempt(row: LiveTask, begun_ms: int, now_ms: int) -> bool:
    # A retry keeps its ID, so an outdated report may describe its previous attempt.
    slack_ms = 0 if row.due_ms > now_ms else SLACK_MS
    return begun_ms > 0 and (not row.retries or begun_ms >= row.delivered_ms - slack_ms)


def _usable_slots(report: Report) -> int:
    """Return how many tasks a worker runs concurrently, or 0 if it does not report that."""
    match report:
        case {"running": int(running), "free": int(free), "reserved": int(reserved)}:
            # A worker that keeps tasks despite free slots is applying Celery's own rate limit.
            return running if reserved or report.get("stopping") else running + free
        case _:
            return 0
