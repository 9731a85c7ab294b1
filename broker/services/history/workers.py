"""The workers that consume from a shard, and those that disconnected in the last 24 hours.

A worker is added to `present` when it subscribes to a queue. When its session ends, it moves to
`gone` for 24 hours, with a list of the tasks that it had in flight. The ID of a lost task is filled
in once that task is finalized.

A worker that consumes from several shards appears in each, with the tasks that it had there.
"""

from collections import Counter
from collections.abc import Iterable
from heapq import nsmallest
from typing import Final

import msgspec

from broker.core.shard.contract import InFlightMessage
from broker.wire.metadata import SAID_GOODBYE
from broker.wire.task_ends import EndState, TaskEnd
from broker.wire.tasks import DAY_MS, GoneWorker, LostTask

GONE_MAX: Final = 1000
"""Maximum number of disconnected workers per shard.

Beyond it, a worker is evicted from the virtual host that has the most, preferably a worker that
shut down cleanly.
"""
LISTED_MAX: Final = 1000
"""Maximum number of lost tasks listed per worker."""
ALL_LISTED_MAX: Final = 10_000
"""Maximum number of lost tasks listed across all workers. The oldest lists are dropped first."""
REQUEUED_MAX: Final = 20
"""Maximum number of requeued tasks listed per worker."""
NAMELESS: Final = "(no name)"
"""Placeholder for a task that has no name.

An empty name would make the task count as pending finalization again when a checkpoint is loaded.
"""


class WorkersState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpointed form of `ShardWorkers`."""

    present: list[GoneWorker] = []
    gone: list[GoneWorker] = []


class ShardWorkers:
    """The connected and recently disconnected workers of one shard."""

    def __init__(self, present: Iterable[GoneWorker] = (), gone: Iterable[GoneWorker] = ()) -> None:
        self.present = {each.session: each for each in present}
        self.gone = list(gone)  #: oldest first
        self.pending_finalization: dict[tuple[str, int], tuple[GoneWorker, LostTask]] = {}
        """The lost tasks that are pending finalization, keyed by (queue, message ID)."""
        self.unnamed: dict[tuple[str, int], list[LostTask]] = {}
        """The requeued tasks whose names are not yet known, keyed by (queue, message ID).

        A poison task has one item for each worker that it crashed.
        """
        for each in self.gone:
            self._list(each)

    def state(self) -> WorkersState:
        return WorkersState(list(self.present.values()), self.gone)

    def add(self, worker: GoneWorker) -> None:
        self.present.setdefault(worker.session, worker)

    def record_in_flight(
        self, session: int, returned: list[InFlightMessage], lost: list[InFlightMessage]
    ) -> None:
        """Record the messages that a session had in flight when it ended."""
        for id, queue in lost:
            # If the task is already listed as lost, its worker was only disconnected then and kept
            # running it. Remove the earlier record, so that the task is counted once.
            if (earlier := self.pending_finalization.pop((queue, id), None)) is not None:
                _was_not_lost(*earlier)
        if (worker := self.present.get(session)) is not None:
            worker.returned, worker.lost = len(returned), len(lost)
            worker.tasks = _oldest(lost, LISTED_MAX)
            worker.went_back = _oldest(returned, REQUEUED_MAX)

    def record_disconnect(
        self, session: int, reason: str, now_ms: int, *, per_vhost: bool = True
    ) -> None:
        """Record that a worker's session has ended.

        Args:
            per_vhost: If false and too many disconnected workers are listed, one is evicted without
                regard to its virtual host; see `Rules.limits_workers_per_vhost`.
        """
        worker = self.present.pop(session, None)
        if worker is None:
            return
        worker.at_ms, worker.reason, worker.goodbye = now_ms, reason, reason == SAID_GOODBYE
        if worker.goodbye:
            worker.went_back = []
        gone = self.gone
        while gone and gone[0].at_ms <= now_ms - DAY_MS:
            self._unlist(gone.pop(0))
        gone.append(worker)
        self._list(worker)
        if len(gone) > GONE_MAX:
            self._evict(per_vhost=per_vhost)
        room = ALL_LISTED_MAX
        for each in reversed(gone) if worker.tasks else ():
            room -= len(each.tasks)
            if room < 0 and each.tasks:
                self._unlist(each)

    def _evict(self, *, per_vhost: bool) -> None:
        gone = self.gone
        ((largest, _),) = Counter(each.vhost for each in gone).most_common(1)
        candidates = [at for at, each in enumerate(gone) if each.vhost == largest or not per_vhost]
        clean = (at for at in candidates if gone[at].goodbye and not gone[at].lost)
        self._unlist(gone.pop(next(clean, candidates[0])))

    def since(self, at_ms: int) -> list[GoneWorker]:
        """Return the workers that disconnected after `at_ms`, oldest first.

        A process that has reconnected is still running its tasks, so they do not count as lost
        unless they are finalized as such. The stored records are not changed.
        """
        gone = [each for each in self.gone if each.at_ms > at_ms]
        if not self.pending_finalization:
            return gone
        present = set(map(_process_of, self.present.values()))
        return [_only_finalized(each) if _process_of(each) in present else each for each in gone]

    def record_final_state(self, queue: str, message: int, end: TaskEnd) -> str:
        """Record a task's final state.

        Return the name of the worker that had the task in flight when it disconnected, or "" if
        there is no such worker.
        """
        found = self.pending_finalization.pop((queue, message), None)
        if found is None:
            return ""
        worker, task = found
        if end.state is EndState.LOST:
            task.task_id, task.task = end.task_id, end.task or NAMELESS
        else:
            _was_not_lost(worker, task)
        return worker.worker

    def name_returned(self, queue: str, message: int, end: TaskEnd) -> None:
        """Record the task name and ID of a requeued message."""
        for task in self.unnamed.pop((queue, message), ()):
            task.task_id, task.task = end.task_id, end.task or NAMELESS

    def _list(self, worker: GoneWorker) -> None:
        for task in worker.tasks:
            if not task.task_id and not task.task:
                self.pending_finalization[task.queue, task.message] = worker, task
        for task in worker.went_back:
            if not task.task:
                self.unnamed.setdefault((task.queue, task.message), []).append(task)

    def _unlist(self, worker: GoneWorker) -> None:
        """Discard a worker's lists of lost and requeued tasks."""
        for task in worker.tasks:
            if not task.task_id and not task.task:
                self.pending_finalization.pop((task.queue, task.message), None)
        for task in worker.went_back:
            place = (task.queue, task.message)
            if others := [each for each in self.unnamed.pop(place, ()) if each is not task]:
                self.unnamed[place] = others
        worker.tasks, worker.went_back = [], []


def _oldest(held: list[InFlightMessage], most: int) -> list[LostTask]:
    return [LostTask(queue=queue, message=id) for id, queue in nsmallest(most, held)]


def _process_of(worker: GoneWorker) -> tuple[str, str, str, str]:
    return worker.vhost, worker.worker, worker.host, worker.pid


def _only_finalized(worker: GoneWorker) -> GoneWorker:
    tasks = [task for task in worker.tasks if task.task_id or task.task]
    lost = worker.lost - len(worker.tasks) + len(tasks)
    return msgspec.structs.replace(worker, tasks=tasks, lost=lost)


def _was_not_lost(worker: GoneWorker, task: LostTask) -> None:
    """Remove a task from a worker's lost tasks, because it finished or kept running after all."""
    worker.tasks.remove(task)
    worker.lost -= 1
