"""Remembers which of a queue's delayed messages are retries, so that each is read only once.

Only a message's headers show that it is a retry. Without this index, finding three retries among
100,000 scheduled tasks would read them all for every request. The index is a cache on the node that
answers, and is built by the requests themselves. It holds only message ids.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from heapq import merge
from itertools import islice
from typing import Final

from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.waits import ASIDE_MS
from broker.services.queues.task_list.sources import Pair, Source, due_times_of

RETRIES_MAX: Final = 1500
"""Maximum number of retries in an index. With more, a scan finds them quickly without one."""
CHECK_UNITS: Final = 1
"""The cost of looking up one message's due time, in the units of `scan.py`."""


@dataclass(slots=True)
class RetryIndex:
    """The retries among one queue's delayed messages, up to `last_id`."""

    last_id: int = 0
    retries: list[int] = field(default_factory=list)

    def update(
        self, queue: Queue, is_retry: Callable[[int], bool], spend: Callable[[int], bool]
    ) -> Source | None:
        """Read new messages, and return the delayed retries, or None if some may be missing.

        `spend` records units of work, and returns whether the budget allows more.
        """
        if queue.attributes is None or not spend(0):
            return None
        spend(CHECK_UNITS * len(self.retries))
        due_of, transfers = queue.attributes.due_of, queue.transfers
        dues = {id: found[1] for id in self.retries if (found := due_of(id))}
        # A message that is being moved returns to its place if it is unroutable.
        self.retries = [
            id for id in self.retries if id in dues or transfers.number_of(queue.id, id) is not None
        ]
        for id, due_ms in merge(*(times.after(self.last_id) for times in due_times_of(queue))):
            if len(self.retries) >= RETRIES_MAX or not spend(CHECK_UNITS):
                return None
            self.last_id = id
            if due_ms < ASIDE_MS and is_retry(id):
                self.retries.append(id)
                dues[id] = due_ms
        pairs = sorted((due_ms, id) for id, due_ms in dues.items() if due_ms < ASIDE_MS)

        def after(start: Pair) -> Iterator[Pair]:
            return islice(pairs, bisect_right(pairs, start), None)

        return Source(len(pairs), after)
