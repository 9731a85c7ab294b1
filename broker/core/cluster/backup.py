"""Serves a shard to an online backup, one part at a time.

The backup requests parts from the shard's leader, which sends them in this order:

1. The live message bodies, up to the shard's checkpoint.
2. The checkpoint, in chunks.
3. The log entries after the checkpoint, until the backup has caught up on all shards.

Each request states the backup's progress, so the leader keeps no state and a new leader can
continue after a failover. As in a snapshot transfer (`snapshots/incoming_snapshot.py`), received
bodies remain valid under any leader and any later checkpoint. If the log after the backup's
checkpoint has been compacted, the backup receives the newer checkpoint.

If most nodes have lost their disks, the same code reads the shards from the remaining data
directories. A backup file is a sequence of these parts (`broker/backup/file_format.py`), from which
`broker/backup/restored_state.py` builds the state of a new cluster.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.snapshots.live_bodies import LiveBodyReader
from broker.core.shard.contract import Refusal
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.wire.commands import last_id
from raftlog.messages import Entry

QUESTION: Final = "backup"
"""The query type that `BackupSource` handles."""
PART_BYTES: Final = 256 << 10
"""Target size of one part of a backup.

The node serves no clients while it reads a part. A single large message may exceed this size.
"""


class BackupProgress(msgspec.Struct, frozen=True, array_like=True):
    """How much of a shard a backup has received."""

    bodies: int = 0  #: all live bodies up to this ID have been received
    checkpoint: int = -1  #: checkpoint index; 0 if the shard had none, -1 if not started
    chunks: int = 0  #: number of checkpoint chunks received
    is_whole: bool = False  #: the checkpoint is complete
    entry: int = 0  #: last log entry received, once the checkpoint is complete


class BackupRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the next part of a shard."""

    has: BackupProgress = BackupProgress()
    only_bodies: bool = False
    """Whether to send only message bodies and leave the checkpoint for a later request.

    The log cannot be compacted while a backup depends on its checkpoint.
    """


class BackupTicket(msgspec.Struct, frozen=True):
    """A node's response to a request to start a backup."""

    cluster: str  #: the cluster's name
    shards: int
    version: str  #: the node's RaftMQ version
    ticket: str  #: must be sent to the same node with each request for a part


class BackupPull(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The request body for fetching one part of a backup."""

    ticket: str  #: from `POST /cluster/backup` at the same node
    wish: BackupRequest  #: the backup's progress in this shard; see `broker/core/cluster/backup.py`


class CheckpointPart(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A chunk of a shard's checkpoint."""

    shard: int
    index: int
    term: int
    number: int
    data: bytes


class BodiesPart(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A batch of message bodies, results and cached values."""

    shard: int
    bodies: list[tuple[int, bytes]]  #: (id, encoded command)


class EntriesPart(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Consecutive entries of a shard's log."""

    shard: int
    entries: list[Entry]


BackupPart = CheckpointPart | BodiesPart | EntriesPart


class BackupAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The next part of a shard, and the backup's progress including that part."""

    has: BackupProgress
    applied: int  #: index of the last entry that the leader has applied
    now_ms: int  #: the leader's wall-clock time
    left: int  #: number of bodies that remain
    part: BackupPart | None = None  #: None if the backup has caught up
    replica: int = 0  #: Raft ID of the sender


class BackupSource:
    """Handles `BackupRequest` on the leader of a shard."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reader = ShardReader(min(PART_BYTES, cluster.config.snapshot_part_bytes))

    def answer(self, number: int, request: BackupRequest) -> BackupAnswer | Refusal:
        """Return the next part of a shard."""
        shard = self._cluster.shards.get(number)
        if shard is None:
            return Refusal(Code.NOT_FOUND, f"this node has no replica of shard {number}")
        answer = self._reader.answer(shard, request, self._cluster.unix_ms)
        if not request.only_bodies and not isinstance(answer.part, BodiesPart):
            shard.pulled_ms = self._cluster.now_ms  # delays log compaction
        return answer


class ShardReader:
    """Reads a shard for a backup, either on a running leader or from an offline data directory."""

    def __init__(self, part_bytes: int = PART_BYTES) -> None:
        self._bodies = LiveBodyReader(part_bytes)

    def answer(self, shard: Shard, request: BackupRequest, now_ms: int) -> BackupAnswer:
        """Return the next part of a shard for a backup. `now_ms` is the wall-clock time."""
        has, part = self._next(shard, request)
        reach = shard.storage.checkpoint.index if shard.storage.checkpoint is not None else 0
        left = shard.machine.count_between(has.bodies + 1, last_id(reach))
        return BackupAnswer(has, shard.applied, now_ms, left, part, shard.raft.id)

    def _next(
        self, shard: Shard, request: BackupRequest
    ) -> tuple[BackupProgress, BackupPart | None]:
        has, storage = request.has, shard.storage
        if has.is_whole and has.entry + 1 >= storage.first_index():
            return self._entries(shard, has)
        mark = storage.checkpoint
        index = mark.index if mark is not None else 0
        if index and has.bodies < last_id(index):
            to, bodies = self._bodies.part(shard, has.bodies, last_id(index))
            return replace(has, bodies=to), BodiesPart(shard.number, bodies)
        self._bodies.forget(shard.number)
        if request.only_bodies:
            return has, None
        if mark is None:
            return self._entries(shard, BackupProgress(has.bodies, 0, 0, True, 0))
        continues = has.checkpoint == index and not has.is_whole and has.chunks < mark.chunks
        number = has.chunks if continues else 0
        part = CheckpointPart(shard.number, index, mark.term, number, storage.chunk(number))
        is_whole = number + 1 == mark.chunks
        return BackupProgress(has.bodies, index, number + 1, is_whole, index), part

    def _entries(
        self, shard: Shard, has: BackupProgress
    ) -> tuple[BackupProgress, EntriesPart | None]:
        if has.entry >= shard.applied:
            return has, None
        found = shard.storage.entries(has.entry + 1, shard.applied + 1, PART_BYTES)
        return replace(has, entry=found[-1].index), EntriesPart(shard.number, found)
