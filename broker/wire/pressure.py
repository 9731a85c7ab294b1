"""How much disk space and memory a node has left, and what uses them.

Nodes exchange these reports, and the status shows them. Closed sets are sent as plain values, so
that a later version can add one.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

DISK: Final = "disk"
STORE: Final = "store"  #: the data file, up to `store_bytes_max`
MEMORY: Final = "memory"

QUEUE: Final = "queue"
RESULTS: Final = "results"
CHORDS: Final = "chords"  #: open ones, and all else in the result store that cannot be evicted
HISTORY: Final = "history"
CACHE: Final = "cache"
REMOVED: Final = "removed tasks"


class Level(IntEnum):
    """The pressure on a resource. `broker.sessions.admission` has what each level rejects."""

    NORMAL = 0
    LOW = 1
    FULL = 2
    CRITICAL = 3


class Gauge(msgspec.Struct, frozen=True, kw_only=True):
    """One resource of a node, in bytes."""

    resource: str  #: disk, store or memory
    capacity: int
    free: int  #: without what pending writes and the next checkpoint need
    reserve: int  #: with less free, the level is full; 0: the resource rejects nothing
    level: int = 0  #: 0 normal, 1 low, 2 full, 3 critical


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """What one owner keeps on a node."""

    kind: str  #: queue, results, chords, history, cache or removed tasks
    vhost: str = ""  #: of a queue
    name: str = ""  #: of a queue; "": all queues that are too small to be listed
    count: int  #: messages or values; of the history, blocks
    bytes: int  #: on disk, estimated from a sample
    memory: int = 0  #: bytes, roughly


class PressureReport(msgspec.Struct, frozen=True, array_like=True):
    """What a node sends to its peers."""

    gauges: tuple[Gauge, ...] = ()
    unwritten: int = 0  #: bytes that wait to be committed in the shards that it leads
    largest: Usage | None = None  #: the owner that uses most of the scarcest resource


def bytes_text(count: int) -> str:
    """Return a size such as "1.5 GiB"."""
    units = (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 0))
    unit, size = next((each for each in units if count >= each[1]), units[-1])
    return f"{count / (size or 1):.1f}".removesuffix(".0") + f" {unit}"


def owner_text(usage: Usage) -> str:
    """Return a noun phrase such as "queue 'celery'"."""
    if usage.kind != QUEUE:
        return _OWNERS.get(usage.kind, usage.kind)
    if not usage.name:
        return "all other queues"
    where = "" if usage.vhost == "/" else f" of virtual host {usage.vhost!r}"
    return f"queue {usage.name!r}{where}"


_OWNERS: Final = {
    RESULTS: "the results of tasks",
    CHORDS: "open chords and other values in the result store",
    HISTORY: "the task history",
    CACHE: "the cache",
    REMOVED: "removed tasks that wait for a worker",
}
