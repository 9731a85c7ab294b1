"""Exceptions raised by the on-disk store.

    StoreError
      StoreLocked          another process is using the directory
      StoreOfOtherCluster  the directory belongs to another cluster
      StoreOfOtherNode     the directory belongs to another node
      StoreTooNew          a newer version wrote the directory
      StoreCorrupt         the data on disk is corrupt
        CorruptRecord      a specific record is corrupt; see `place`
      RepairRefused        the replacement for a corrupt record cannot be verified
      StoreFailed          a read or write failed; the store rejects all further writes
        DiskFull           the write failed for lack of disk space

Except for `StoreFailed` and the two corruption errors, all are raised before anything is changed.
"""

from typing import NamedTuple

from raftlog.errors import RaftError

_UNCHANGED_NOTE = "Nothing was changed, and the other nodes are not affected."
_REBUILD_HINT = (
    "In a cluster, the node rebuilds itself from the others when it runs; with --no-auto-repair, "
    "run `raftmq node rebuild` first. For a single node, restore a backup."
)
CORRUPTION_HINT = (
    f"{_UNCHANGED_NOTE} {_REBUILD_HINT} `raftmq node verify` lists all damaged records, and "
    "`raftmq node repair` replaces only those."
)
RESTORE_FILE_HINT = (
    f"{_UNCHANGED_NOTE} If you can, restore the file exactly as this node last wrote it. "
    f"{_REBUILD_HINT}"
)


class StoreError(RaftError):
    """Base class for all exceptions raised by the store."""


class StoreLocked(StoreError):
    """Another process holds the lock on the data directory."""


class StoreOfOtherCluster(StoreError):
    """The data directory belongs to a different cluster."""


class StoreOfOtherNode(StoreError):
    """The data directory belongs to a different node of this cluster."""


class StoreTooNew(StoreError):
    """The data directory or one of its records has an unsupported, newer format."""


class StoreCorrupt(StoreError):
    """The contents of the data directory are corrupt."""


class RecordLocation(NamedTuple):
    """The location of a record: its database and its decoded key.

    `number` is an entry index in `log`, a message ID in `messages`, or a chunk number in
    `checkpoint`. For a chunk, the `checkpoint` field is the checkpoint's index. `name` is the key
    of a node metadata record.
    """

    database: str
    group: int | None = None
    number: int | None = None
    checkpoint: int | None = None
    name: str | None = None

    def __str__(self) -> str:
        database, group, number, checkpoint, name = self
        if group is None:
            return f"the node's {name!r} record"
        if database == "state" or number is None:
            return f"the state of group {group}"
        if database == "messages":
            return f"body {number} of group {group}"
        if database == "checkpoint":
            return f"chunk {number} of the checkpoint at {checkpoint} of group {group}"
        return f"entry {number} of group {group}"


class CorruptRecord(StoreCorrupt):
    """A record is corrupt or missing. `place` locates it and `wrong` describes the problem.

    `group` is None for node metadata, and `index` is None unless the record is a log entry.
    """

    def __init__(self, path: object, place: RecordLocation, wrong: str) -> None:
        super().__init__(
            f"{place} in {path} (database {place.database}) is damaged: {wrong}. {CORRUPTION_HINT}"
        )
        self.place = place
        self.group = place.group
        self.index = place.number if place.database == "log" else None
        self.wrong = wrong


class RepairRefused(StoreError):
    """The replacement for a corrupt record cannot be verified against local checksums."""


class StoreUnusable(StoreError):
    """The data directory cannot be created, read or written. Nothing was changed."""


class StoreFailed(StoreError):
    """The disk failed or is full, so the node must stop.

    A failed fsync cannot be retried, because the unwritten data may already have been discarded.
    """


class DiskFull(StoreFailed):
    """A write failed for lack of disk space. The store can be opened again once there is some."""
