"""Looks up a task in the task history and in the records of lost workers."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from broker.client.tasks.runs import TaskRun
from broker.errors import Refused
from broker.tasks.model.status import Status
from broker.tasks.repair.kept import note_id
from broker.tasks.repair.retry import read_retry_note
from broker.tasks.repair.retry_message import retry_id
from broker.wire.task_ends import REQUEUE_ERRORS, RETRIABLE, STATE_NAMES
from broker.wire.tasks import GoneWorker, HistoryGap, TaskFilter
lazy from broker.client.client import Client

RUNS_MAX: Final = 100
"""Maximum number of runs to fetch for one task."""
_FAILED: Final = tuple(STATE_NAMES[state] for state in RETRIABLE)
_NON_FINAL_STATES: Final = (Status.RETRYING, *REQUEUE_ERRORS, Status.MERGED)


class TaskHistory(NamedTuple):
    """A task's finished runs, and its manual retry if there was one."""

    runs: Sequence[TaskRun] = ()  #: newest first
    again_id: str = ""  #: id of the task that was sent to retry the last run
    gap: HistoryGap | None = None  #: set if the task's first attempt may have been deleted

    @property
    def end(self) -> TaskRun | None:
        """The newest run that reached a final state, or None.

        Workers can report out of order, so a retry may be recorded after the final run that
        followed it.
        """
        return next((run for run in self.runs if run.state not in _NON_FINAL_STATES), None)

    @property
    def last(self) -> TaskRun | None:
        return self.end or next(iter(self.runs), None)


def has_failed(run: TaskRun | None) -> bool:
    return run is not None and run.state in _FAILED


def read_task_history(
    client: Client, task_id: str, progress: Callable[[int], object] = lambda left: None
) -> TaskHistory:
    """Return a task's runs, back to its first attempt.

    The result is empty if the user lacks permission or the cluster has no history. `progress` is
    called with the number of runs still to be scanned.
    """
    wanted, after, gap = TaskFilter(task_id=task_id), None, None
    runs: list[TaskRun] = []
    with suppress(Refused):
        while task_id:
            page = client.tasks.history(
                wanted, after=after, limit=RUNS_MAX - len(runs), tracebacks=True, within=0
            )
            runs += page.runs
            after = page.next
            is_whole = any(not run.retries and run.state != Status.MERGED for run in page.runs)
            gap = None if is_whole else page.gap
            if after is None or is_whole or len(runs) >= RUNS_MAX:
                break
            progress(page.left)
        end = TaskHistory(runs).end
        if end is not None and has_failed(end) and (note := read_retry_note(client, retry_id(end))):
            return TaskHistory(runs, note.task_id, gap)
        if end is None and (note := read_retry_note(client, note_id(task_id))):
            return TaskHistory(runs, note.task_id, gap)
    return TaskHistory(runs, gap=gap)


def find_lost_worker(
    client: Client, places: Collection[tuple[str, int]] = (), task_id: str | None = None
) -> GoneWorker | None:
    """Return the worker that was lost while running a task within the last day, or None.

    The task is matched by `places`, the (queue, id) pairs of its messages, or by `task_id`, which
    is recorded once another worker has finalized the task.
    """
    with suppress(Refused):
        for worker in client.tasks.gone_workers():
            if any(
                (task.queue, task.message) in places or task.task_id == task_id
                for task in worker.tasks
            ):
                return worker
    return None
