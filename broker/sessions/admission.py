"""Decides which operations may add data while a node is short of disk space or memory.

A shard has the worst level of its live voters. Operations that let the backlog drain are admitted
longer than those that add to it. Operations that add no data, such as acknowledgements, purges and
deletes, are always admitted, and so are sessions and consumers.

A backlog of workflows grows at first, because each next step goes to the end of the queue. So once
the workers have used a quarter of the reserve, their messages go first, and workflows finish.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker import protocol as p
from broker.cluster.cluster import Cluster
from broker.cluster.pressure import Known, low_mark, scarcity, shortage_text
from broker.wire.base import ClientOperation
from broker.wire.plans import Send
from broker.wire.pressure import MEMORY, Gauge, Level
from broker.wire.queues import DEATHS

SMALL_BYTES: Final = 32 << 10
"""A follow-up or result up to this size is small. A failure with its traceback is."""
MEMORY_COPIES: Final = 4
"""A node holds about this many copies of a command while it replicates and writes it."""
_NEVER: Final = max(Level) + 1


class Purpose(NamedTuple):
    rejected_at: int  #: a `Level`
    floor: float
    """The share of the reserve that must stay free. This also stops a burst between two
    measurements, and a message that is larger than the space left."""
    memory_floor: float
    """The same for memory. It is at least a half, which a node needs to load a checkpoint."""


CACHE_WRITE: Final = Purpose(Level.FULL, 2, 2)
"""Stops above the reserve, because no worker drains a cache: it must not block tasks."""
NEW_MESSAGE: Final = Purpose(Level.FULL, 3 / 4, 3 / 4)
DRAINING: Final = Purpose(_NEVER, 1 / 4, 5 / 8)
"""Results, and the messages that a worker sends for a task. No level rejects them: its hysteresis
would wait for space that only the waiting workers can free."""
SMALL: Final = Purpose(_NEVER, 1 / 8, 1 / 2)
"""The same if they are small, and the traffic among workers."""

ADDS_DATA: Final[dict[type, str]] = {
    p.Publish: "messages",
    **dict.fromkeys((p.PutResult, p.IncrementResult), "results"),
    **dict.fromkeys((p.StartChord, p.AddChordPart, p.GrowChord), "results"),
    **dict.fromkeys((p.PutCached, p.AddCached, p.OwnCached), "cache values"),
    p.AcquireLock: "locks",
}
"""The operations that need admission, and what errors call their data."""


def purpose_of(operation: ClientOperation, size: int) -> Purpose:
    if isinstance(operation, p.OnCache):
        return CACHE_WRITE
    if isinstance(operation, p.Publish) and not _is_from_worker(operation):
        return NEW_MESSAGE
    return SMALL if size <= SMALL_BYTES else DRAINING


def _is_from_worker(publish: p.Publish) -> bool:
    """Celery sets `parent_id` in everything that a task sends, so workers of all versions count."""
    if publish.exchange == "celeryev" or publish.exchange.endswith(".pidbox"):
        return True
    headers = p.headers_of(publish.payload)
    return bool(headers.get("parent_id") or headers.get("retries") or headers.get(DEATHS))


def expedited(publish: p.Publish) -> p.Publish:
    """Return the next step of a workflow with the highest priority. A retry frees nothing."""
    headers = p.headers_of(publish.payload)
    is_step = headers.get("parent_id") and not (headers.get("retries") or headers.get(DEATHS))
    return replace(publish, priority=9) if is_step and 0 <= publish.priority < 9 else publish


class Admission:
    """Checks the operations of this node's clients against the reports of all nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._pressure = cluster, cluster.pressure

    def rejection(
        self, operation: ClientOperation, sends: list[Send], vhost: str, *, is_repeated: bool
    ) -> str:
        """Return why there is no space for an operation. If there is, count it and return "".

        is_repeated: a shard may have an earlier copy, so the client cannot be told that nothing was
        stored.
        """
        pressure, size = self._pressure, 0
        for place, command in sends:
            if type(place) is int:  # memory queues have their own limit
                size += len(command)
        if size and pressure.admitted + size > pressure.unchecked_until:
            pressure.unchecked_until = self._safe_until()
            if pressure.admitted + size > pressure.unchecked_until:
                purpose = SMALL if is_repeated else purpose_of(operation, size)
                if why := self._shortage(purpose, size, sends, ADDS_DATA[type(operation)], vhost):
                    return why
        pressure.admitted += size
        return ""

    def _safe_until(self) -> float:
        """Return up to which value of `Pressure.admitted` every purpose has space everywhere."""
        gauges = self._cluster.live_gauges()
        return min((_limit(CACHE_WRITE, *each[1:]) for each in gauges), default=math.inf)

    def _shortage(
        self, purpose: Purpose, size: int, sends: list[Send], what: str, vhost: str
    ) -> str:
        cluster, wanted = self._cluster, self._pressure.admitted + size
        shards = [place for place, _ in sends if type(place) is int]
        nodes = sorted({node for shard in shards for node in cluster.live_voters(shard)})
        short = [
            (node, known, gauge)
            for node, known, gauge in self._pressure.gauges_of(nodes)
            if wanted > _limit(purpose, known, gauge)
        ]
        if not short:
            return ""
        node, known, gauge = max(short, key=lambda each: scarcity(each[2]))
        return shortage_text(node, gauge, known.report.largest, what, vhost)


def _limit(purpose: Purpose, known: Known, gauge: Gauge) -> float:
    """Return up to which value of `Pressure.admitted` a resource has space for a purpose."""
    if gauge.level >= purpose.rejected_at:
        return 0
    floor, copies = purpose.floor, 1
    if gauge.resource == MEMORY:
        floor, copies = purpose.memory_floor, MEMORY_COPIES
    return known.admitted + (gauge.free - min(floor * gauge.reserve, low_mark(gauge))) / copies
