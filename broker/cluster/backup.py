"""Gives a backup of the running cluster what it lacks of a shard, part by part.

    backup                                shard's leader
      has nothing       ----------------->
                        <-- bodies -------   those that are alive, up to the checkpoint
      has these bodies  ----------------->
                        <-- checkpoint ---   the state, in chunks
                        <-- entries ------   of the log behind it, up to the newest
      has entry 812     ----------------->   ... and again, until all shards are level

The backup says each time how much it has, so the leader remembers nothing, and the next leader goes
on. It is like a replica that is behind (snapshots/incoming_snapshot.py): bodies stay valid under
any leader, and with any later checkpoint. If the log behind its checkpoint is gone, it gets the
newer one.

If most disks are lost, the shards on those that are left are read in the same way. A backup is
these parts in a file (`broker/backup/file_format.py`). `broker/backup/restored_state.py` makes the
state of a new cluster of them.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from broker.cluster.cluster import Cluster
from broker.cluster.snapshots.living_bodies import LivingBodies
from broker.errors import Code
from broker.shard.contract import Refusal
from broker.shard.shard import Shard
from broker.wire.commands import last_id
from raftlog.messages import Entry

QUESTION: Final = "backup"
"""The kind of the question that `BackupSource` answers."""
PART_BYTES: Final = 256 << 10
"""Size of a part: clients wait while the leader collects it. A single message can be larger."""


class BackupProgress(msgspec.Struct, frozen=True, array_like=True):
    """How much of a shard a backup has."""

    bodies: int = 0  #: all bodies with ids up to this one that were alive
    checkpoint: int = -1  #: index of the checkpoint; 0: the shard had none yet; -1: not begun
    chunks: int = 0  #: number of its chunks that are there
    is_whole: bool = False  #: all of them are
    entry: int = 0  #: if so, also the log up to this entry


class BackupRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for the next part."""

    has: BackupProgress = BackupProgress()
    only_bodies: bool = False
    """Not the checkpoint yet: as long as a backup needs the log behind it, the log grows."""


class BackupTicket(msgspec.Struct, frozen=True):
    """What a node says when a backup begins."""

    cluster: str  #: its name
    shards: int
    version: str  #: of the node
    ticket: str  #: to be sent to this node with each request for a part


class BackupPull(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What is posted to a node to get a part of a backup."""

    ticket: str  #: from `POST /cluster/backup` at the same node
    wish: BackupRequest  #: how much of the shard the backup has, see `broker/cluster/backup.py`


class CheckpointPart(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A chunk of a shard's checkpoint."""

    shard: int
    index: int
    term: int
    number: int
    data: bytes


class BodiesPart(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Bodies of messages, results and cached values."""

    shard: int
    bodies: list[tuple[int, bytes]]  #: (id, encoded command)


class EntriesPart(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Entries of a shard's log, in order."""

    shard: int
    entries: list[Entry]


BackupPart: TypeAlias = CheckpointPart | BodiesPart | EntriesPart


class BackupAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The next part, and how much the backup has with it."""

    has: BackupProgress
    applied: int  #: the newest entry at the leader
    now_ms: int  #: the leader's time of day
    left: int  #: how many bodies are still to come
    part: BackupPart | None = None  #: None: there is no more at the moment


class BackupSource:
    """Answers `BackupRequest`, as the leader of a shard."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reader = ShardReader(min(PART_BYTES, cluster.config.snapshot_part_bytes))

    def answer(self, number: int, request: BackupRequest) -> BackupAnswer | Refusal:
        """Return the next part of a shard."""
        shard = self._cluster.shards.get(number)
        if shard is None:
            return Refusal(Code.NOT_FOUND, f"shard {number} is not here")
        answer = self._reader.answer(shard, request, self._cluster.unix_ms)
        if not request.only_bodies and not isinstance(answer.part, BodiesPart):
            shard.pulled_ms = self._cluster.now_ms  # it keeps the log behind the checkpoint
        return answer


class ShardReader:
    """Reads a shard for a backup. It may be a leader's, or one that was opened from a disk."""

    def __init__(self, part_bytes: int = PART_BYTES) -> None:
        self._bodies = LivingBodies(part_bytes)

    def answer(self, shard: Shard, request: BackupRequest, now_ms: int) -> BackupAnswer:
        """Return the next part. now_ms: the time of day."""
        has, part = self._next(shard, request)
        reach = shard.storage.checkpoint.index if shard.storage.checkpoint is not None else 0
        left = shard.machine.count_between(has.bodies + 1, last_id(reach))
        return BackupAnswer(has, shard.applied, now_ms, left, part)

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
        number = has.chunks if has.checkpoint == index and not has.is_whole else 0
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
