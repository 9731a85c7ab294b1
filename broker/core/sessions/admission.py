"""Admission control for operations that add data while a node is low on disk space or memory.

A shard's pressure level is the worst level among its live voters, except those that it can do
without (see `broker.core.cluster.space_quorum`). Operations that help drain the backlog are
admitted for longer than those that add to it. Operations that add no data, such as acknowledgments,
purges and deletions, are always admitted, as are new sessions and consumers.

A task's result can go to any shard, so new tasks are also rejected while one of them is near its
limit of results.

A backlog of workflows grows at first, because each step publishes the next one to the back of the
queue. Once workers have used a quarter of the reserve, their messages are therefore prioritized so
that workflows finish.
"""

import math
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.pressure import (
    NodePressure,
    full_shard_text,
    low_mark,
    scarcity,
    shortage_text,
)
from broker.core.cluster.space_quorum import binds
from broker.wire.base import ClientOperation
from broker.wire.plans import Send
from broker.wire.pressure import MEMORY, Gauge, Level
from broker.wire.queues import DEATHS

SMALL_BYTES: Final = 32 << 10
"""Maximum size of a small follow-up task or result, enough for a failure with a traceback."""
MEMORY_COPIES: Final = 4
"""Approximate number of in-memory copies of a command while it is replicated and written."""
_NEVER: Final = max(Level) + 1


class AdmissionClass(NamedTuple):
    rejected_at: int  #: the pressure `Level` at which these operations are rejected
    floor: float
    """Fraction of the disk reserve that must remain free after admitting an operation.

    Unlike the pressure level, this limit also stops bursts between two measurements, and messages
    that are larger than the remaining space.
    """
    memory_floor: float
    """Fraction of the memory reserve that must remain free after admitting an operation.

    Loading a checkpoint needs half of the reserve.
    """


CACHE_WRITE: Final = AdmissionClass(Level.FULL, 2, 2)
"""Admission class for cache writes, which are rejected before they reach the reserve.

Workers cannot drain a cache as they drain a queue, so a cache must never use space that tasks need.
"""
NEW_MESSAGE: Final = AdmissionClass(Level.FULL, 3 / 4, 3 / 4)
DRAINING: Final = AdmissionClass(_NEVER, 1 / 4, 5 / 8)
"""Admission class for results, and for messages that a worker publishes on behalf of a task.

These are not rejected at any pressure level. The level drops only after space has been freed, and
only the workers that would be blocked can free it.
"""
SMALL: Final = AdmissionClass(_NEVER, 1 / 8, 1 / 2)
"""Admission class for small results, small follow-up tasks and worker control messages."""

ADDS_DATA: Final[dict[type, str]] = {
    p.Publish: "messages",
    **dict.fromkeys((p.PutResult, p.IncrementResult), "results"),
    **dict.fromkeys((p.StartChord, p.AddChordPart, p.GrowChord), "results"),
    **dict.fromkeys((p.PutCached, p.AddCached, p.OwnCached), "cache values"),
    p.AcquireLock: "locks",
}
"""The operations subject to admission control, and the name of their data in error messages."""


def classify_operation(operation: ClientOperation, size: int) -> AdmissionClass:
    if isinstance(operation, p.OnCache):
        return CACHE_WRITE
    if isinstance(operation, p.Publish) and not _is_from_worker(operation):
        return NEW_MESSAGE
    return SMALL if size <= SMALL_BYTES else DRAINING


def _is_task(operation: ClientOperation) -> bool:
    return isinstance(operation, p.Publish) and "key" in (operation.options or ())


def _is_from_worker(publish: p.Publish) -> bool:
    """Return whether a publish comes from a worker.

    Celery sets `parent_id` on everything that a task publishes, so this works for all worker
    versions.
    """
    if publish.exchange == "celeryev" or publish.exchange.endswith(".pidbox"):
        return True
    headers = p.headers_of(publish.payload)
    return bool(headers.get("parent_id") or headers.get("retries") or headers.get(DEATHS))


def prioritize_workflow_step(publish: p.Publish) -> p.Publish:
    """Return `publish` with the highest priority if it is the next step of a workflow.

    Retries keep their priority, because running them sooner frees no space.
    """
    headers = p.headers_of(publish.payload)
    is_step = headers.get("parent_id") and not (headers.get("retries") or headers.get(DEATHS))
    return replace(publish, priority=9) if is_step and 0 <= publish.priority < 9 else publish


class Admission:
    """Admits or rejects client operations based on the resource reports of all nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._pressure = cluster, cluster.pressure

    def rejection(
        self, operation: ClientOperation, sends: list[Send], vhost: str, *, is_repeated: bool
    ) -> str:
        """Return an error message if there is no space for an operation, or "" to admit it.

        The size of an admitted operation is added to `Pressure.admitted`. `is_repeated` means that
        a shard may already have an earlier copy of the operation, so the client cannot be promised
        that nothing was stored.
        """
        pressure, size = self._pressure, 0
        for send in sends:
            if type(send.place) is int:  # memory queues have a separate limit
                size += len(send.command)
        if size and pressure.admitted + size > pressure.unchecked_until:
            pressure.unchecked_until = self._safe_until()
            if pressure.admitted + size > pressure.unchecked_until:
                purpose = SMALL if is_repeated else classify_operation(operation, size)
                if why := self._shortage(purpose, size, sends, ADDS_DATA[type(operation)], vhost):
                    return why
                if purpose is NEW_MESSAGE and _is_task(operation) and (why := self._full_shard()):
                    return why
        pressure.admitted += size
        return ""

    def _safe_until(self) -> float:
        """Return how high `Pressure.admitted` can rise before space must be checked again."""
        if self._full_shard():
            return 0
        gauges = self._cluster.live_gauges()
        return min((_limit(CACHE_WRITE, *each[1:]) for each in gauges), default=math.inf)

    def _full_shard(self) -> str:
        """Return an error message if a shard is near its limit of results, otherwise ""."""
        for node in self._cluster.live_nodes():
            known = self._pressure.known.get(node)
            if known is not None and known.report.full_shard:
                return full_shard_text(node, known.report.full_shard)
        return ""

    def _shortage(
        self, purpose: AdmissionClass, size: int, sends: list[Send], what: str, vhost: str
    ) -> str:
        cluster, wanted = self._cluster, self._pressure.admitted + size
        shards = [send.place for send in sends if type(send.place) is int]
        nodes = sorted({node for shard in shards for node in cluster.live_voters(shard)})
        short = [
            (node, known, gauge)
            for node, known, gauge in self._pressure.gauges_of(nodes)
            if wanted > _limit(purpose, known, gauge) and binds(cluster, node, gauge)
        ]
        if not short:
            return ""
        node, known, gauge = max(short, key=lambda each: scarcity(each[2]))
        return shortage_text(node, gauge, known.report.largest, what, vhost)


def _limit(purpose: AdmissionClass, known: NodePressure, gauge: Gauge) -> float:
    """Return the value of `Pressure.admitted` above which an operation must be rejected.

    The limit applies to operations in the admission class `purpose`, and considers only the
    resource (disk or memory) that `gauge` measures.
    """
    if gauge.level >= purpose.rejected_at:
        return 0
    floor, copies = purpose.floor, 1
    if gauge.resource == MEMORY:
        floor, copies = purpose.memory_floor, MEMORY_COPIES
    return known.admitted + (gauge.free - min(floor * gauge.reserve, low_mark(gauge))) / copies
