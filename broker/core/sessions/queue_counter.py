"""Counts the messages of all queues in short steps, for a status or a reply to a peer.

Each queue's counts are consistent, but different queues may be counted at different log indexes.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.combined_status import CountedQueue
from broker.core.sessions.steps import StepRunner

STEP_WEIGHT: Final = 100
"""Work per step, where a queue and each of its listed fairness keys weigh 1: about 2 ms."""

OnCounted = Callable[[list[CountedQueue]], None]


def in_steps(queues: Iterable[CountedQueue]) -> Iterator[tuple[list[CountedQueue], bool]]:
    """Yield the queues for one step at a time, and whether that step is the last."""
    part: list[CountedQueue] = []
    weight = 0
    for queue in queues:
        part.append(queue)
        weight += 1 + len(queue.counts.largest_keys)
        if weight >= STEP_WEIGHT:
            yield part, False
            part, weight = [], 0
    yield part, True


class QueueCounter:
    """Makes passes over the queues. Requests that arrive during one pass share the next."""

    def __init__(self, cluster: Cluster, count: Callable[[], Iterator[CountedQueue]]) -> None:
        """`count` returns an iterator that counts each queue when it is reached."""
        self._count, self._steps = count, StepRunner(cluster)
        self._waiting: list[OnCounted] = []

    def request(self, then: OnCounted) -> None:
        """Call `then` with counts that were all taken after this call."""
        self._waiting.append(then)
        if len(self._waiting) == 1:
            self._steps.start(self._run_pass())

    def _run_pass(self) -> Iterator[None]:
        waiting, self._waiting = self._waiting, []
        counted: list[CountedQueue] = []
        for part, is_last in in_steps(self._count()):
            counted += part
            if not is_last:
                yield
        for then in waiting:
            then(counted)
