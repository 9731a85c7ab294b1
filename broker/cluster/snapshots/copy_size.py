"""Estimates how much data a new replica of a shard would have to copy and store."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from broker.cluster.snapshots.living_bodies import LiveBodyReader
from broker.shard.shard import Shard
from broker.wire.commands import last_id
from broker.wire.pressure import QUEUE, Usage
from raftlog.record import body_disk_bytes

SAMPLES = 3
SAMPLE_BYTES = 1 << 16


def replica_disk_bytes(shard: Shard, usage: Sequence[Usage]) -> int:
    """Return the approximate disk space that a new replica needs.

    It stores each body separately, which can take several times the space of the leader's log.
    """
    # `usage` omits the log, but samples bodies of mixed sizes more evenly.
    by_owner = sum(
        each.count * body_disk_bytes(each.bytes // each.count)
        if each.kind == QUEUE and each.count
        else each.bytes
        for each in usage
    )
    return max(copied_bytes(shard, body_disk_bytes), by_owner)


def copied_bytes(shard: Shard, body_cost: Callable[[int], int] = int) -> int:
    """Return the approximate size of a shard's state, bodies and log.

    The size of the bodies is exact if there are few. Otherwise it is extrapolated from samples.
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
