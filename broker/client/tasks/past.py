"""What the history and the list of gone workers know of one task."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.client.tasks.again import note_of
from broker.client.tasks.new_message import id_after
from broker.client.tasks.runs import TaskRun
from broker.errors import Refused
from broker.wire.task_ends import CRASHED, FAILED, STATE_NAMES
from broker.wire.tasks import GoneWorker, TaskFilter

if TYPE_CHECKING:
    from broker.client.client import Client

RUNS_MAX: Final = 100
"""Most runs of one task that are looked up."""
_FAILED: Final = tuple(STATE_NAMES[state] for state in FAILED)
_NO_ENDS: Final = ("retry", CRASHED, "merged")


class Past(NamedTuple):
    """The ended runs of a task, and what followed."""

    runs: Sequence[TaskRun] = ()  #: the newest first
    again_id: str = ""  #: the task that was sent in place of its last run

    @property
    def end(self) -> TaskRun | None:
        """The newest run that has ended the task. Two workers may report in any order, so a retry
        can be newer than the end that followed it."""
        return next((run for run in self.runs if run.state not in _NO_ENDS), None)

    @property
    def last(self) -> TaskRun | None:
        return self.end or next(iter(self.runs), None)


def has_failed(run: TaskRun | None) -> bool:
    return run is not None and run.state in _FAILED


def past_of(
    client: Client, task_id: str, progress: Callable[[int], object] = lambda left: None
) -> Past:
    """Return the runs of a task, back to its first attempt; none if the user may not see them, or
    if the cluster has no history. progress: gets the number of runs still to be looked at."""
    wanted, after = TaskFilter(task_id=task_id), None
    runs: list[TaskRun] = []
    with suppress(Refused):
        while task_id:
            page = client.tasks.history(
                wanted, after=after, limit=RUNS_MAX - len(runs), tracebacks=True, within=0
            )
            runs += page.runs
            after = page.next
            is_whole = any(not run.retries and run.state != "merged" for run in page.runs)
            if after is None or is_whole or len(runs) >= RUNS_MAX:
                break
            progress(page.left)
        end = Past(runs).end
        if end is not None and has_failed(end) and (note := note_of(client, id_after(end))):
            return Past(runs, note.task_id)
    return Past(runs)


def lost_with(
    client: Client, places: Collection[tuple[str, int]] = (), task_id: str | None = None
) -> GoneWorker | None:
    """Return the worker with which a task was lost, if that was in the last day.

    places: queue and id of its messages. task_id: is known once another worker has ended it.
    """
    with suppress(Refused):
        for worker in client.tasks.gone_workers():
            if any(
                (task.queue, task.message) in places or task.task_id == task_id
                for task in worker.tasks
            ):
                return worker
    return None
