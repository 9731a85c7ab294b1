"""Defines the reports that show a node's free disk space and memory, and their largest users.

Nodes exchange these reports, and they appear in the status. Enumerations are sent as plain values
so that a later version can add members.
"""

from enum import IntEnum
from typing import Final

import msgspec

from broker.text.formatting import bytes_text

DISK: Final = "disk"
STORE: Final = "store"  #: the data file, up to `store_bytes_max`
MEMORY: Final = "memory"

QUEUE: Final = "queue"
RESULTS: Final = "results"
CHORDS: Final = "chords"  #: open chords and other values that cannot be evicted
HISTORY: Final = "history"
CACHE: Final = "cache"
REMOVED: Final = "removed tasks"

DELETE_RESULTS: Final = "delete old results with `raftmq task purge-results --older-than TIME`"


class Level(IntEnum):
    """How close a resource, such as disk space or memory, is to running out.

    See `broker.core.sessions.admission` for the operations that are rejected at each level.
    """

    NORMAL = 0
    LOW = 1
    FULL = 2
    CRITICAL = 3


class Gauge(msgspec.Struct, frozen=True, kw_only=True):
    """The total and free bytes of one resource on a node, such as its disk or memory."""

    resource: str  #: disk, store or memory
    capacity: int
    free: int  #: excludes the space needed by pending writes and the next checkpoint
    reserve: int  #: below this much free space the level is full; 0: never rejects
    level: int = 0  #: 0 normal, 1 low, 2 full, 3 critical
    foreign: int = 0  #: disk space that is used or reserved outside the data file; 0: unknown


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The space that one owner, such as a queue or the cache, uses on a node."""

    kind: str  #: queue, results, chords, history, cache or removed tasks
    vhost: str = ""  #: set for queues
    name: str = ""  #: queue name; "": all queues that are too small to be listed
    count: int  #: number of messages, values or history blocks
    bytes: int  #: on disk, estimated from a sample
    memory: int = 0  #: approximate bytes


class PressureReport(msgspec.Struct, frozen=True, array_like=True):
    """The resource report that a node sends to its peers."""

    gauges: tuple[Gauge, ...] = ()
    unwritten: int = 0  #: uncommitted bytes in the shards that the node leads
    largest: Usage | None = None  #: the largest user of the scarcest resource
    log_ends: tuple[tuple[int, int], ...] = ()  #: unused; keeps the positions of the later fields
    can_cover: bool = False  #: the node stores all new entries, so a full peer may rely on it
    is_aside: bool = False  #: the node is full and takes no part in its shards
    full_shard: int = 0  #: a shard that the node leads is near `results_per_shard_max`; 0: none


class ShardSize(msgspec.Struct, frozen=True, array_like=True):
    """The estimated bytes that a new replica of a shard needs on disk and in memory."""

    bytes: int
    memory: int


def resource_text(resource: str) -> str:
    """Return a resource's display name, such as "disk space"."""
    return resource if resource == MEMORY else f"{resource} space"


def foreign_text(gauge: Gauge) -> str:
    """Describe the other files on a disk if they take most of its used space, or return ""."""
    if 2 * gauge.foreign <= max(0, gauge.capacity - gauge.free):
        return ""
    return f"Other files and reserved blocks take {bytes_text(gauge.foreign)}"


def owner_text(usage: Usage) -> str:
    """Describe what is using the space, for use in a message, such as "queue 'celery'"."""
    if usage.kind != QUEUE:
        return _OWNERS.get(usage.kind, usage.kind)
    if not usage.name:
        return "all other queues"
    where = "" if usage.vhost == "/" else f" of virtual host {usage.vhost!r}"
    return f"queue {usage.name!r}{where}"


_OWNERS: Final = {
    RESULTS: "task results",
    CHORDS: "open chords and other values in the result store",
    HISTORY: "the task history",
    CACHE: "the cache",
    REMOVED: "removed tasks pending finalization",
}
