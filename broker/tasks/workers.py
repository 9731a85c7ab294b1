"""The workers that consume from one shard, and those that went in the last day.

    subscribes --> present --its session ends--> gone, with what it held --a day--> forgotten
                                                   '--another worker ends a lost task: its id

A worker with queues in several shards is in each of them, with what it held there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from heapq import nsmallest
from typing import Final

import msgspec

from broker.shard.contract import Held
from broker.wire.metadata import SAID_GOODBYE
from broker.wire.task_ends import EndState, TaskEnd
from broker.wire.tasks import DAY_MS, GoneWorker, LostTask

GONE_MAX: Final = 1000
"""Workers that a shard keeps. Beyond this, the virtual host with the most loses one: preferably
one that shut down cleanly."""
LISTED_MAX: Final = 1000
"""Lost tasks that are listed of one worker."""
ALL_LISTED_MAX: Final = 10_000
"""The same of all workers. Beyond it, the oldest lists are forgotten."""
WENT_BACK_MAX: Final = 20
"""Returned tasks that are listed of one worker."""
NAMELESS: Final = "(no name)"
"""A lost task without a name would still count as unended after a checkpoint."""


class WorkersState(msgspec.Struct, frozen=True, array_like=True):
    """The workers in a checkpoint."""

    present: list[GoneWorker] = []
    gone: list[GoneWorker] = []


class ShardWorkers:
    """The present and the gone workers of one shard."""

    def __init__(self, present: Iterable[GoneWorker] = (), gone: Iterable[GoneWorker] = ()) -> None:
        self.present = {each.session: each for each in present}
        self.gone = list(gone)  #: the oldest first
        self.unended: dict[tuple[str, int], tuple[GoneWorker, LostTask]] = {}
        """The listed tasks that nobody has ended yet, by queue and message."""
        self.unnamed: dict[tuple[str, int], list[LostTask]] = {}
        """The same of returned tasks. A task that kills its workers is in several lists."""
        for each in self.gone:
            self._list(each)

    def state(self) -> WorkersState:
        return WorkersState(list(self.present.values()), self.gone)

    def came(self, worker: GoneWorker) -> None:
        self.present.setdefault(worker.session, worker)

    def had(self, session: int, returned: list[Held], lost: list[Held]) -> None:
        """Note what a session held when it ended."""
        for id, queue in lost:
            # A worker that was cut off went on with the task, and is gone again.
            if (earlier := self.unended.pop((queue, id), None)) is not None:
                _was_not_lost(*earlier)
        if (worker := self.present.get(session)) is not None:
            worker.returned, worker.lost = len(returned), len(lost)
            worker.tasks = _oldest(lost, LISTED_MAX)
            worker.went_back = _oldest(returned, WENT_BACK_MAX)

    def went(self, session: int, reason: str, now_ms: int, *, per_vhost: bool = True) -> None:
        """Note that a session has ended.

        per_vhost: if false, eviction ignores virtual hosts, as before `Feature.FAIR_SHARES`.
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
        """Return the workers that went after this time, the oldest first."""
        return [each for each in self.gone if each.at_ms > at_ms]

    def ended(self, queue: str, message: int, end: TaskEnd) -> str:
        """Note the end of a task. Return the name of the worker with which it was lost, or ""."""
        found = self.unended.pop((queue, message), None)
        if found is None:
            return ""
        worker, task = found
        if end.state is EndState.LOST:
            task.task_id, task.task = end.task_id, end.task or NAMELESS
        else:
            _was_not_lost(worker, task)
        return worker.worker

    def name_returned(self, queue: str, message: int, end: TaskEnd) -> None:
        """Note which task a message was that has gone back."""
        for task in self.unnamed.pop((queue, message), ()):
            task.task_id, task.task = end.task_id, end.task or NAMELESS

    def _list(self, worker: GoneWorker) -> None:
        for task in worker.tasks:
            if not task.task_id and not task.task:
                self.unended[task.queue, task.message] = worker, task
        for task in worker.went_back:
            if not task.task:
                self.unnamed.setdefault((task.queue, task.message), []).append(task)

    def _unlist(self, worker: GoneWorker) -> None:
        """Forget which tasks a worker had."""
        for task in worker.tasks:
            if not task.task_id and not task.task:
                self.unended.pop((task.queue, task.message), None)
        for task in worker.went_back:
            place = (task.queue, task.message)
            if others := [each for each in self.unnamed.pop(place, ()) if each is not task]:
                self.unnamed[place] = others
        worker.tasks, worker.went_back = [], []


def _oldest(held: list[Held], most: int) -> list[LostTask]:
    return [LostTask(queue=queue, message=id) for id, queue in nsmallest(most, held)]


def _was_not_lost(worker: GoneWorker, task: LostTask) -> None:
    """The task had ended in time, or it went on because its worker was only cut off."""
    worker.tasks.remove(task)
    worker.lost -= 1
