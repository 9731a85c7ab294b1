"""Tracks a shard's pending transfers: messages that are moving to other queues.

Transfers are numbered consecutively, so every pending transfer has a number from `floor` up to but
excluding `next`. A message is retained until it has arrived, even if its queue is deleted first,
because its body is still read from this shard's log.
"""

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field

from broker.core.structures.sorted_ids import SortedPairs
from broker.wire.queues import Transfer


@dataclass(slots=True)
class PendingTransfers:
    """The dead letters and moved messages of one shard that have not reached their new queues."""

    next: int = 1  #: number of the next transfer
    floor: int = 1  #: lowest pending number; `next` if none are pending
    expired: int = 0  #: messages expired since the last `take_expired`; not replicated
    unroutable_dropped: int = 0  #: the same for tasks dropped from `UNROUTABLE_TASKS`
    by_number: dict[int, Transfer] = field(default_factory=dict)
    """Pending transfers, in ascending order of number."""
    _of_queues: dict[int, SortedPairs] = field(default_factory=dict)
    """Maps each queue that has pending transfers to its (message id, number) pairs."""

    def __len__(self) -> int:
        return len(self.by_number)

    def add(self, transfer: Transfer) -> None:
        """Add a transfer. Its number must be `next`."""
        assert transfer.number == self.next
        self.next += 1
        self._enter(transfer)

    def remove(self, number: int) -> Transfer | None:
        """Remove and return a completed or unroutable transfer, or None if it is not pending."""
        transfer = self.by_number.pop(number, None)
        if transfer is None:
            return None
        pairs = self._of_queues[transfer.queue]
        pairs.discard(transfer.id, number)
        if not len(pairs):
            del self._of_queues[transfer.queue]
        while self.floor < self.next and self.floor not in self.by_number:
            self.floor += 1
        return transfer

    def after(self, number: int, limit: int) -> list[Transfer]:
        """Return the first `limit` transfers with numbers above `number`."""
        found: list[Transfer] = []
        for each in range(max(number + 1, self.floor), self.next):
            if len(found) >= limit:
                break
            transfer = self.by_number.get(each)
            if transfer is not None:
                found.append(transfer)
        return found

    # --- by queue -------------------------------------------------------------------------

    def count(self, queue: int) -> int:
        """Return how many messages are leaving this queue."""
        pairs = self._of_queues.get(queue)
        return 0 if pairs is None else len(pairs)

    def number_of(self, queue: int, id: int) -> int | None:
        """Return the number of a message's transfer from this queue, or None if it has none."""
        pairs = self._of_queues.get(queue)
        return None if pairs is None else pairs.second_of(id)

    def ids(self, queue: int) -> Iterator[int]:
        """Return the ids of the messages that are leaving this queue, ascending."""
        pairs = self._of_queues.get(queue)
        return iter(()) if pairs is None else (id for id, _ in pairs)

    def page(self, queue: int, after: int, limit: int) -> list[Transfer]:
        """Return up to `limit` of a queue's transfers, by message id, starting above `after`."""
        pairs = self._of_queues.get(queue)
        if pairs is None:
            return []
        found = pairs.page(None if after < 0 else (after, (1 << 64) - 1), limit)
        return [self.by_number[number] for _, number in found]

    def between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Append the ids in [low, high] to `found`, as one sorted array per queue."""
        parts = (pairs.firsts_between(low, high) for pairs in self._of_queues.values())
        found.extend(part for part in parts if part)

    def count_leaving(self, queue: int, low: int, high: int) -> int:
        """Return how many messages with ids in [low, high] are leaving this queue."""
        pairs = self._of_queues.get(queue)
        return 0 if pairs is None else pairs.count_between(low, high)

    def count_between(self, low: int, high: int) -> int:
        """Count the departing messages with ids in [low, high], once per source queue."""
        return sum(pairs.count_between(low, high) for pairs in self._of_queues.values())

    # --- checkpoints ----------------------------------------------------------------------

    def load(self, next: int, transfers: list[Transfer]) -> None:
        """Restore the pending transfers, which must be sorted by number."""
        self.by_number.clear()
        self._of_queues.clear()
        for transfer in transfers:
            self._enter(transfer)
        self.next = next
        self.floor = transfers[0].number if transfers else next

    def _enter(self, transfer: Transfer) -> None:
        self.by_number[transfer.number] = transfer
        pairs = self._of_queues.get(transfer.queue)
        if pairs is None:
            pairs = self._of_queues[transfer.queue] = SortedPairs()
        pairs.add(transfer.id, transfer.number)

    def check(self) -> None:
        """Assert the invariants that hold between two commands."""
        numbers = list(self.by_number)
        assert numbers == sorted(numbers)
        assert self.floor == (numbers[0] if numbers else self.next)
        assert not numbers or numbers[-1] < self.next
        assert sum(map(len, self._of_queues.values())) == len(numbers)
        for queue, pairs in self._of_queues.items():
            for id, number in pairs:
                transfer = self.by_number[number]
                assert (transfer.queue, transfer.id) == (queue, id)
