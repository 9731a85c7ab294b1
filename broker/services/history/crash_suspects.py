"""Attributes crashes of whole workers to the tasks that they were running, for health checks.

A shard records which messages a lost worker had in flight, but with late acknowledgement not which
of them had started. A message becomes a *suspect* once a worker reports that a run of it started
and never ended. Every lost worker that had the message then counts, including the first and the
latest, whose crashes no worker has reported.

A deploy may also kill several workers that run the same task. In a crash *loop*, the losses follow
from each other: a worker dies with the message of an earlier one, or had been started in its place.

Suspects are not checkpointed and no command depends on them. A restarted node learns of them again
at their next crash.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from broker.wire.tasks import GoneWorker

SUSPECTS_MAX: Final = 1000
"""Maximum number of suspects per shard. The one that was reported longest ago is dropped first."""
LOOP_LEAST: Final = 3
"""Number of successive losses that make a crash loop."""
DETECTION_MS: Final = 60_000
"""How long before a worker's loss is detected its replacement may have started."""
CRASH_PAUSE_MS: Final = 600_000
"""How long after a worker crash a task's crash loop is over. Kubernetes delays a restart by up to
five minutes.
"""

type _Loss = tuple[GoneWorker, list[int]]  #: a worker, and its messages of one task


class CrashSuspects:
    """The messages of one shard that were running when a worker crashed."""

    def __init__(self) -> None:
        self._tasks: dict[tuple[str, str, int], str] = {}
        """Task names by virtual host, queue and message ID."""

    def add(self, vhost: str, queue: str, message: int, task: str) -> None:
        self._tasks.pop((vhost, queue, message), None)
        self._tasks[vhost, queue, message] = task
        if len(self._tasks) > SUSPECTS_MAX:
            del self._tasks[next(iter(self._tasks))]

    def crash_loops(self, gone: Iterable[GoneWorker], now_ms: int) -> dict[tuple[str, str], int]:
        """Return how many workers were lost with each task that is in a crash loop.

        `gone` is sorted oldest first. The result is keyed by virtual host and task name.
        """
        losses: dict[tuple[str, str], list[_Loss]] = defaultdict(list)
        for worker in gone:
            if not worker.goodbye:
                for name, messages in self._started_by(worker).items():
                    losses[worker.vhost, name].append((worker, messages))
        return {
            task: len(own)
            for task, own in losses.items()
            if own[-1][0].at_ms > now_ms - CRASH_PAUSE_MS and _is_loop(own)
        }

    def _started_by(self, worker: GoneWorker) -> dict[str, list[int]]:
        """Return the IDs of the messages that a lost worker was running, by task name."""
        messages: dict[str, list[int]] = defaultdict(list)
        for each in worker.tasks:
            if each.task:
                messages[each.task].append(each.message)
        for each in worker.went_back if self._tasks else ():
            if name := self._tasks.get((worker.vhost, each.queue, each.message)):
                messages[name].append(each.message)
        return messages


def _is_loop(losses: Iterable[_Loss]) -> bool:
    """Return whether `LOOP_LEAST` of a task's losses form a succession."""
    reached_ms: list[int] = []  # when a succession first had one loss, two losses, and so on
    by_message: dict[int, int] = {}
    for worker, messages in losses:
        replaced = sum(at_ms - DETECTION_MS < worker.since_ms for at_ms in reached_ms)
        length = 1 + max(replaced, *(by_message.get(each, 0) for each in messages))
        if length >= LOOP_LEAST:
            return True
        by_message |= dict.fromkeys(messages, length)
        if length > len(reached_ms):
            reached_ms.append(worker.at_ms)
    return False
