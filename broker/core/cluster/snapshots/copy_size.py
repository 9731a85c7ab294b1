"""Estimates how much data a new replica of a shard would have to copy and store."""

from collections.abc import Callable

from broker.core.cluster.snapshots.live_bodies import LiveBodyReader
from broker.core.shard.shard import Shard
from broker.wire.commands import last_id

SAMPLES = 3
SAMPLE_BYTES = 1 << 16


def copied_bytes(shard: Shard, body_cost: Callable[[int], int] = int) -> int:
    """Return the approximate size of a shard's state, bodies and log.

    The size of the bodies is exact if there are few. Otherwise it is extrapolated from samples.
    `body_cost` converts a body's length to the bytes that it counts for.
    """
    storage, before = shard.storage, last_id(shard.storage.first_index() - 1)
    mark = storage.checkpoint
    size = storage.log_bytes + (mark.chunks * len(storage.chunk(0)) if mark is not None else 0)
    seen = bodies_bytes = 0
    for sample in range(SAMPLES):
        after = before * sample // SAMPLES
        reached, bodies = LiveBodyReader(SAMPLE_BYTES).part(shard, after, before)
        seen += len(bodies)
        bodies_bytes += sum([body_cost(len(body)) for _, body in bodies])
        if reached == before and not sample:
            return size + bodies_bytes
    return size + bodies_bytes * shard.machine.count_between(1, before) // max(seen, 1)
