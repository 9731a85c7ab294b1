"""The action that shows one worker."""

import time
import uuid
from itertools import islice
from typing import Any, Final

import msgspec

from broker.actions.action import ReadAction
from broker.actions.tasks.history_as_text import RUNS, runs_text
from broker.actions.tasks.worker_inbox import SessionChoice, ask_worker, find_worker
from broker.errors import PreconditionFailed, ResourceExhausted
from broker.tables import Cell, Columns, fields, format_listing
from broker.tasks.model.progress import Progress, decode_checkpoint, progress_of
from broker.text.formatting import age_text, bytes_text, printable
from broker.wire.running_tasks import DESCRIBE, WorkerDetails, WorkerRequest
from broker.wire.task_ends import PROGRESS_KEY
lazy from broker.client import Client, TaskFilter

RECENT_RUNS: Final = 10


class _Report(msgspec.Struct, frozen=True):
    pool: str = ""
    slots: int | None = None
    prefetch: int | None = None
    running: int = 0
    reserved: int = 0
    stopping: bool = False
    tasks: list[tuple[str, str, int]] = []


class WorkerTask(msgspec.Struct, frozen=True):
    """A task that a worker is running."""

    task_id: str
    task: str
    ran_s: int
    progress: Progress | None  #: null unless this run has stored a checkpoint


class WorkerView(msgspec.Struct, frozen=True, kw_only=True):
    """A Celery worker. It includes no task arguments."""

    worker: str
    state: str  #: connected, shutting down, disconnected or unresponsive
    host: str
    pid: str
    session: int
    node: str
    pool: str
    concurrency: int | None
    prefetch: int | None  #: 0 means unlimited
    running: int
    reserved: int  #: prefetched tasks that have not started
    tasks: list[WorkerTask]  #: the 50 oldest running tasks
    details: WorkerDetails | None
    note: str  #: why `details` is null; the other fields are then from the worker's last report


class _WorkerWithRuns(WorkerView, frozen=True, kw_only=True):
    recent: list[Any]


class ShowWorker(ReadAction):
    """Show a worker's queues, pool, versions, memory, and registered and running tasks.

    With the app role, the command also lists the worker's last 10 runs.
    """

    command = "worker show"
    path = "/workers/{name}"
    operation_name = "getWorker"
    asks_for_vhost = True
    is_summary = True

    name: str
    session: SessionChoice = 0

    def act(self, client: Client) -> WorkerView:
        session = find_worker(client, self.name, self.session)
        try:
            reply = ask_worker(client, session, WorkerRequest(uuid.uuid4().hex, DESCRIBE))
            info, details, note = reply.report, reply.details, ""
        except (PreconditionFailed, ResourceExhausted) as error:
            session = find_worker(client, self.name, self.session)  # it may have just exited
            info, details, note = session.info, None, error.text
        try:
            report = msgspec.convert(info, _Report)
        except msgspec.ValidationError as error:
            raise PreconditionFailed(f"the worker's report is invalid: {error}") from None
        state = "shutting down" if report.stopping else "connected"
        if not session.connected:
            state = "unresponsive" if session.unresponsive else "disconnected"
        return WorkerView(
            worker=self.name,
            state=state,
            host=session.client.get("hostname", ""),
            pid=session.client.get("pid", ""),
            session=session.id,
            node=session.node,
            pool=report.pool,
            concurrency=report.slots,
            prefetch=report.prefetch,
            running=report.running,
            reserved=report.reserved,
            tasks=_running_tasks(client, report),
            details=details,
            note=note,
        )

    def act_for_cli(self, client: Client) -> WorkerView:
        view, runs = self.act(client), client.tasks.runs(TaskFilter(worker=self.name))
        recent = list(islice(runs, RECENT_RUNS))
        return _WorkerWithRuns(**msgspec.structs.asdict(view), recent=recent)

    def text(self, answer: WorkerView) -> str:
        lines = fields(_facts(answer)) + format_listing(answer.tasks, _RUNNING, answer.running)
        if isinstance(answer, _WorkerWithRuns) and answer.recent:
            columns = {name: cell for name, cell in RUNS.items() if name != "WORKER"}
            lines += ["", runs_text(answer.recent, columns)]
        if details := answer.details:
            names: Columns = {"REGISTERED TASK": printable}
            lines += format_listing(details.registered, names, details.registered_count)
        return "\n".join(lines)


def _running_tasks(client: Client, report: _Report) -> list[WorkerTask]:
    stored = client.results.get_many(PROGRESS_KEY + id for id, _, _ in report.tasks)
    tasks = []
    for (id, name, begun_ms), data in zip(report.tasks, stored, strict=True):
        last = progress_of(decode_checkpoint(data), None)
        # An older checkpoint may be from another use of the task's ID.
        is_current = last is not None and last.at_ms >= begun_ms
        ran_s = max(0, int(time.time()) - begun_ms // 1000)
        tasks.append(WorkerTask(id, name, ran_s, last if is_current else None))
    return tasks


def _progress_text(task: WorkerTask) -> str | None:
    if (progress := task.progress) is None or progress.done is None:
        return None
    return f"{progress.done:,}" + (f" of {progress.total:,}" if progress.total else "")


_RUNNING: Final[Columns] = {
    "RUNNING TASK": lambda each: each.task,
    "TASK ID": lambda each: each.task_id,
    "RUN TIME": lambda each: age_text(each.ran_s),
    "PROGRESS": _progress_text,
}


def _facts(view: WorkerView) -> list[tuple[str, Cell]]:
    facts: list[tuple[str, Cell]] = [
        ("worker", view.worker),
        ("state", view.state),
        ("process", f"{view.pid} on {view.host}"),
        ("session", f"{view.session} on {view.node}"),
        ("pool", view.pool),
        ("concurrency", view.concurrency),
        ("prefetch limit", "none" if view.prefetch == 0 else view.prefetch),
        ("running", view.running),
        ("reserved", view.reserved),
    ]
    if (details := view.details) is None:
        return [*facts, ("no details", view.note)]
    queues = (each.name + ("" if each.consuming else " (stopped)") for each in details.queues)
    return [
        *facts,
        ("queues", ", ".join(queues)),
        ("pending", "; ".join(details.pending) or None),
        ("memory", details.memory_bytes and bytes_text(details.memory_bytes)),
        ("pool memory", details.pool_memory_bytes and bytes_text(details.pool_memory_bytes)),
        ("versions", ", ".join(map(" ".join, details.versions.items()))),
        ("note", details.cannot_control or details.cannot_resize or None),
    ]


ACTIONS: Final = (ShowWorker,)
