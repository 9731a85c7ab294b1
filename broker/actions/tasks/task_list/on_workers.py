"""Decides the state of each task that has been delivered to a worker.

With late acknowledgement the broker is not notified when a task starts. A worker reports only its
oldest running tasks, every few seconds. For the others, the state follows from the worker's
concurrency, because it starts tasks in the order in which it received them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zlib import crc32

from msgspec.structs import replace

from broker.actions.tasks.task_list import views
from broker.actions.tasks.task_list.detached_runs import detached_runs
from broker.actions.tasks.task_list.views import ListedTask
from broker.wire.live_tasks import ROWS_MAX, LiveFilter, LiveTask, Stage
from broker.wire.running_tasks import hung_runs

if TYPE_CHECKING:
    from broker.client import Client

ON_WORKERS_MAX: Final = 10_000
"""Number of in-flight tasks, oldest first, after which no more are read."""
READ_S: Final = 1.0
"""Time after which no more in-flight tasks are read, which only very large messages take."""
SLACK_MS: Final = 2000
"""Tolerance for comparing a worker's start time with the cluster's delivery time."""

Report = Mapping[str, Any]


class OnWorkers(NamedTuple):
    """The matching in-flight tasks."""

    tasks: list[ListedTask]  #: sorted by `position_of`
    is_complete: bool
    scanned: int
    now_ms: int


def read_on_workers(client: Client, wanted: LiveFilter, worker: str = "") -> OnWorkers:
    """Return the matching in-flight tasks. `worker` selects those of one worker."""
    by_session: dict[int, list[LiveTask]] = {}
    after: tuple[int, ...] | None = ()
    count, now_ms, ends = 0, 0, time.monotonic() + READ_S
    while after is not None and count < ON_WORKERS_MAX and time.monotonic() < ends:
        step = client.tasks.scan(Stage.IN_FLIGHT, wanted, after=after, limit=ROWS_MAX)
        for row in step.rows:
            by_session.setdefault(row.session, []).append(row)
        after, now_ms, count = step.next, step.now_ms, count + len(step.rows)
    sessions = [s for s in client.inspect("sessions") if s["vhost"] == client.address.vhost]
    tasks = [
        task
        for task in classify_sessions(sessions, by_session, wanted, now_ms)
        if worker in ("", task.worker)
    ]
    return OnWorkers(sorted(tasks, key=position_of), after is None, count, now_ms)


def classify_sessions(
    sessions: list[Report],
    by_session: Mapping[int, list[LiveTask]],
    wanted: LiveFilter,
    now_ms: int,
) -> Iterator[ListedTask]:
    """Yield the matching tasks of all workers, including the runs that have no message."""
    begun = {row.task_id for rows in by_session.values() for row in rows if row.has_started}
    detached = {s["id"]: detached_runs(s["info"]) if s["connected"] else {} for s in sessions}
    reconnected = {_process_of(s) for s in sessions if s["connected"] and "worker" in s["info"]}
    for session in sessions:
        report, rows = session["info"], by_session.get(session["id"], [])
        name = str(report.get("worker") or _process_of(session))
        if not session["connected"] and (not report or _process_of(session) in reconnected):
            # The node has lost the report in a restart, or the worker's new session supersedes it.
            report = {"worker": name, "running": 0, "free": 0, "reserved": 0}
        if any(row.is_match for row in rows):
            yield from classify(rows, name, report, now_ms)
        for id, run in detached[session["id"]].items():
            if id not in begun and run.matches(wanted):
                is_hung = any(each.task_id == id for each in hung_runs(report))
                yield run.listed(name, now_ms, is_hung=is_hung)


def _process_of(session: Report) -> str:
    return f"{session['client'].get('hostname', '?')}:{session['client'].get('pid', '?')}"


def position_of(task: ListedTask) -> tuple[int, int, int]:
    """Return an in-flight task's sort key, which puts the longest runs first."""
    is_delayed = task.state in (views.SCHEDULED, views.RETRYING)
    at_ms = task.due_ms if is_delayed else task.begun_ms or task.delivered_ms
    return task.begun_ms is None, at_ms or 0, task.message_id or crc32(task.task_id.encode())


def classify(
    rows: list[LiveTask], worker: str, report: Report, now_ms: int
) -> Iterator[ListedTask]:
    """Yield the matching ones among all the tasks that are in flight to one worker."""
    # Imported late to keep startup fast for commands that do not need the client.
    from broker.client.tasks.lookup import started_tasks

    reported, hung = started_tasks(report), {run.task_id for run in hung_runs(report)}
    detached = detached_runs(report)
    for row in rows:
        if row.has_started:  # the worker has adopted the redelivery of an early-acknowledged task
            detached.pop(row.task_id, None)
    for id, run in detached.items():
        if reported.get(id) == run.begun_ms:  # its redelivery has not started
            del reported[id]
    begun = {
        row.task_id: reported[row.task_id]
        for row in rows
        if row.task_id in reported and _is_this_attempt(row, reported[row.task_id], now_ms)
    }
    started = sum(row.has_started or row.task_id in begun for row in rows)
    free = _usable_slots(report, len(rows)) - started - len(detached)
    for row in sorted(rows, key=lambda row: (max(row.delivered_ms, row.due_ms), row.message_id)):
        begun_ms = begun.get(row.task_id)
        if row.has_started or begun_ms:
            state, detail = views.RUNNING, views.HUNG if row.task_id in hung else ""
        elif row.due_ms > now_ms:  # a task is delivered shortly before its ETA
            state, detail = delayed_state(row), row.obstacle or views.RESERVED
        elif free > 0:
            state, detail, free = views.RUNNING, "", free - 1
        else:
            state, detail = views.QUEUED, row.obstacle or views.RESERVED
        if row.is_match:
            yield replace(
                listed(row, state),
                detail=detail,
                worker=worker,
                delivered_ms=row.delivered_ms,
                begun_ms=begun_ms,
                ran_s=None if begun_ms is None else max(0, now_ms - begun_ms) / 1000,
            )


def _is_this_attempt(row: LiveTask, begun_ms: int, now_ms: int) -> bool:
    # A retry keeps its ID, so an outdated report may describe its previous attempt.
    slack_ms = 0 if row.due_ms > now_ms else SLACK_MS
    return begun_ms > 0 and (not row.retries or begun_ms >= row.delivered_ms - slack_ms)


def _usable_slots(report: Report, default: int) -> int:
    """Return how many tasks a worker runs concurrently, or `default` if it does not report that."""
    match report:
        case {"running": int(running), "free": int(free), "reserved": int(reserved)}:
            # A worker that keeps tasks despite free slots is applying Celery's own rate limit.
            return running if reserved else running + free
        case _:
            return default


def delayed_state(row: LiveTask) -> str:
    return views.RETRYING if row.retries else views.SCHEDULED


def listed(row: LiveTask, state: str) -> ListedTask:
    """Convert a scanned message to a row of the list."""
    return ListedTask(
        task_id=row.task_id,
        task=row.task,
        state=state,
        detail=row.obstacle,
        arguments=row.arguments,
        queue=row.queue,
        key=row.key,
        retries=row.retries,
        message_id=row.message_id,
        sent_ms=row.sent_ms,
        due_ms=row.due_ms or None,
    )
