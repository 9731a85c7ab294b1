"""The IDs of the workflow steps that a shard's queues have accepted, so that each is queued once.

    step --> current generation --full, or 12 hours old--> previous generation --> dropped

Dropping a whole generation needs no time per step, so an ID takes about 14 bytes. The shard always
has its newest `GENERATION_STEPS` IDs of the last `GENERATION_MS`, and never more than twice that
number or age. Unlike a deduplication ID, a step is never rejected for lack of space.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final

from broker.core.shard.contract import Context
from broker.core.shard.incremental_encoding import defer_list
from broker.services.queues.queue_base import QueueBase

GENERATION_STEPS: Final = 500_000
GENERATION_MS: Final = 12 * 3_600_000
"""These determine the replicated state, so changing either needs a new feature level."""

_DIGEST_BYTES: Final = 8
_pack_pair = struct.Struct("<QQ").pack


@dataclass(slots=True)
class Generation:
    """A set of digests, as a hash table whose buckets are byte strings.

    A search scans about 30 adjacent digests, which is several times faster than bisecting
    `SortedIds`. It can also match across two digests, with a probability of 1 in 10^17. Buckets are
    immutable, so a checkpoint can share them.
    """

    started_ms: int  #: log time of its first step
    buckets: dict[int, bytes] = field(default_factory=dict)
    count: int = 0

    @property
    def expires_ms(self) -> int:
        return self.started_ms + 2 * GENERATION_MS


class StepIndex:
    """The recent (queue, step ID) pairs of one shard."""

    __slots__ = ("_context", "generations")

    def __init__(self, context: Context, saved: Iterable[tuple[int, list[bytes]]] = ()) -> None:
        """Restore the index from the result of `save`, or start empty."""
        self._context = context
        self.generations = [_restore_generation(*each) for each in saved]
        """At most two, the current one first. None is empty."""

    def __len__(self) -> int:
        return sum(each.count for each in self.generations)

    def renew(self, queue: QueueBase, step: int) -> bytes:
        """Renew a step that the queue has accepted. If it has not, return the digest for `add`."""
        # With a reversible mix instead of a hash, a client could suppress another queue's step.
        digest = blake2b(_pack_pair(queue.id, step)).digest()[:_DIGEST_BYTES]
        number = digest[0] << 6 | digest[1] >> 2  # `_bucket_number`, inlined
        for each in self.generations:
            if digest in each.buckets.get(number, b""):
                if self._is_closed(each):  # as the previous generation always is
                    self.add(digest)
                return b""
        # The queue itself has the steps from before `Rules.indexes_steps`.
        if queue.attributes is not None and queue.is_duplicate(step):
            self.add(digest)
            return b""
        return digest

    def add(self, digest: bytes) -> None:
        """Record a step that is not in the current generation."""
        if not self.generations or self._is_closed(self.generations[0]):
            self.generations = [Generation(self._context.now_ms), *self.generations[:1]]
        current, number = self.generations[0], _bucket_number(digest)
        current.buckets[number] = current.buckets.get(number, b"") + digest
        current.count += 1

    def _is_closed(self, generation: Generation) -> bool:
        age_ms = self._context.now_ms - generation.started_ms
        return generation.count >= GENERATION_STEPS or age_ms >= GENERATION_MS

    def due_ms(self) -> int | None:
        """Return when the oldest generation expires, or None if the index is empty."""
        return self.generations[-1].expires_ms if self.generations else None

    def drop_expired(self) -> None:
        while self.generations and self.generations[-1].expires_ms <= self._context.now_ms:
            self.generations.pop()

    def save(self) -> list[tuple[int, Any]]:
        """Return the checkpoint state, whose large parts are encoded later."""
        return [
            (each.started_ms, defer_list(list(each.buckets.values()), len(each.buckets)))
            for each in self.generations
        ]

    def check(self) -> None:
        """Assert the invariants that hold between two entries."""
        assert len(self.generations) <= 2
        for each in self.generations:
            assert 0 < each.count <= GENERATION_STEPS
            assert each.started_ms <= self._context.now_ms < each.expires_ms
            assert each == _restore_generation(each.started_ms, list(each.buckets.values()))


def _restore_generation(started_ms: int, buckets: list[bytes]) -> Generation:
    count = sum(map(len, buckets)) // _DIGEST_BYTES
    return Generation(started_ms, {_bucket_number(each): each for each in buckets}, count)


def _bucket_number(digest: bytes) -> int:
    """Return the first 14 bits of a digest, or of the bucket that contains it."""
    return digest[0] << 6 | digest[1] >> 2
