"""Lists the tasks that have been delivered to workers."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple
from zlib import crc32

from msgspec.structs import replace

from broker.tasks.model.header_filter import HeaderFilter
from broker.tasks.model.in_flight import (
    DetachedRun,
    Report,
    detached_runs,
    running_tasks,
    worker_reports,
)
from broker.tasks.task_list import views
from broker.tasks.task_list.views import ListedTask
from broker.wire.live_tasks import (
    DEAD,
    EXPIRED,
    LOST,
    REVOKED,
    LiveFilter,
    LiveTask,
)
from broker.wire.running_tasks import hung_runs
lazy from broker.client import Client
lazy from broker.tasks.status_context import scan_in_flight

_FINAL_STATES: Final = {
    EXPIRED: (REVOKED, EXPIRED),
    REVOKED: (REVOKED, REVOKED),
    LOST: (views.FAILED, LOST),
    DEAD: (DEAD, ""),
}
"""The state and detail of a task that will not run, although its message is still in a queue."""


class OnWorkers(NamedTuple):
    """The matching in-flight tasks."""

    tasks: list[ListedTask]  #: sorted by `position_of`
    is_complete: bool
    scanned: int
    now_ms: int


def read_on_workers(client: Client, wanted: LiveFilter, worker: str = "") -> OnWorkers:
    """Return the matching in-flight tasks. `worker` selects those of one worker."""
    scan = scan_in_flight(client, wanted)
    by_session: dict[int, list[LiveTask]] = {}
    for row in scan.rows:
        by_session.setdefault(row.session, []).append(row)
    sessions = [s for s in client.inspect("sessions") if s["vhost"] == client.address.vhost]
    tasks = [
        task
        for task in classify_sessions(sessions, by_session, wanted, scan.now_ms)
        if worker in ("", task.worker)
    ]
    return OnWorkers(sorted(tasks, key=position_of), scan.next is None, len(scan.rows), scan.now_ms)


def classify_sessions(
    sessions: list[Report],
    by_session: Mapping[int, list[LiveTask]],
    wanted: LiveFilter,
    now_ms: int,
) -> Iterator[ListedTask]:
    """Yield the matching tasks of all workers, including the runs that have no message."""
    begun = {row.task_id for rows in by_session.values() for row in rows if row.has_started}
    reports, header_filter = worker_reports(sessions), HeaderFilter(wanted)
    for session in sessions:
        report, rows = reports[session["id"]], by_session.get(session["id"], [])
        if any(row.is_match for row in rows):
            yield from classify(rows, report["worker"], report, now_ms)
        for id, run in detached_runs(report).items() if session["connected"] else ():
            is_match = header_filter.matches({"id": id, "task": run.task})
            if id not in begun and is_match and wanted.queue in ("", run.queue):
                yield _listed_detached(run, report, now_ms)


def _listed_detached(run: DetachedRun, report: Report, now_ms: int) -> ListedTask:
    """Return the row of a run without a message, whose arguments and fairness key are unknown."""
    is_hung = any(each.task_id == run.task_id for each in hung_runs(report))
    return ListedTask(
        task_id=run.task_id,
        task=run.task,
        state=views.RUNNING,
        detail=views.HUNG if is_hung else "",
        arguments="",
        queue=run.queue,
        key="",
        worker=report["worker"],
        retries=0,
        sent_ms=None,
        delivered_ms=run.begun_ms or None,
        begun_ms=run.begun_ms,
        ran_s=max(0, now_ms - run.begun_ms) / 1000,
    )


def position_of(task: ListedTask) -> tuple[int, int, int]:
    """Return an in-flight task's sort key, which puts the longest runs first."""
    is_delayed = task.state in (views.SCHEDULED, views.RETRYING)
    at_ms = task.due_ms if is_delayed else task.begun_ms or task.delivered_ms
    return task.begun_ms is None, at_ms or 0, task.message_id or crc32(task.task_id.encode())


def classify(
    rows: list[LiveTask], worker: str, report: Report, now_ms: int
) -> Iterator[ListedTask]:
    """Yield the matching ones among all the tasks that are in flight to one worker."""
    running, hung = running_tasks(rows, report, now_ms), {run.task_id for run in hung_runs(report)}
    for row in rows:
        begun_ms = running.get((row.queue, row.message_id))
        if (row.queue, row.message_id) in running:
            state, detail = views.RUNNING, views.HUNG if row.task_id in hung else ""
        elif row.due_ms > now_ms:  # a task is delivered shortly before its ETA
            state, detail = delayed_state(row), row.obstacle or views.RESERVED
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


def delayed_state(row: LiveTask) -> str:
    return views.RETRYING if row.retries else views.SCHEDULED


def with_final_state(task: ListedTask) -> ListedTask:
    """Show the outcome of a task that will not run. It is paged and counted as a waiting one."""
    state, detail = _FINAL_STATES.get(task.detail, (task.state, task.detail))
    return replace(task, state=state, detail=detail)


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
