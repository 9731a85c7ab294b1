"""The disks that a cluster has left: which copy of each shard is the best, and a backup of them.

The best copy is the one that would win an election. Its log counts to the end: an entry there may
have been confirmed.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from broker.cluster.backup import (
    BackupAnswer,
    BackupProgress,
    BackupRequest,
    BackupTicket,
    ShardReader,
)
from broker.cluster.members.identity import ClusterIdentity
from broker.config import Config, raft_id
from broker.server.services import MACHINES
from broker.shard.opening import open_shard
from broker.shard.shard import Shard, has_commands
from broker.version import __version__
from broker.wire.commands import Batch
from raftlog.chance import SeededChance
from raftlog.storage import GroupStorage
from raftlog.store.store import LmdbStore

READ_BYTES: Final = 4 << 20
"""Entries that are read at a time."""


class Disk(NamedTuple):
    """The directory of a stopped node."""

    node: str
    store: LmdbStore
    charter: ClusterIdentity


class ShardCopy(NamedTuple):
    """One disk's copy of a shard. The greatest is the best."""

    term: int  #: of its last entry
    last: int
    commit: int  #: entries up to this one were on most disks, as far as this one knows
    node: str
    group: GroupStorage

    def written_ms(self) -> int:
        """Return the time of the last entry that has one; 0 if there was none."""
        for index in range(self.last, self.group.first_index() - 1, -1):
            if has_commands(entry := self.group.entry(index)):
                return int(Batch(entry.data).now_ms)
        if (mark := self.group.checkpoint) is None:
            return 0
        state = b"".join(map(self.group.chunk, range(mark.chunks)))
        return msgspec.msgpack.decode(state, type=_StateHead).now_ms


class _StateHead(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a `MachineState`, which is all that is needed to show its time."""

    format: int
    shard: int
    applied: int
    now_ms: int


def copies_of(disks: Sequence[Disk]) -> dict[int, list[ShardCopy]]:
    """Return the copies of each shard, the best first."""
    copies: dict[int, list[ShardCopy]] = {number: [] for number in range(disks[0].charter.shards)}
    for disk in disks:
        for number, group in disk.store.storages.items():
            last, commit = group.last_index(), group.initial_state()[0].commit
            if last:  # an empty replica knows nothing
                copies[number].append(ShardCopy(group.term(last), last, commit, disk.node, group))
    return {n: sorted(each, key=lambda c: c[:2], reverse=True) for n, each in copies.items()}


def has_majority(disks: Sequence[Disk], copies: dict[int, list[ShardCopy]]) -> bool:
    """Return whether the nodes of these disks could go on as they are."""
    here = {raft_id(disk.node) for disk in disks}
    for found in copies.values():
        voters = found[0].group.initial_state()[1].voters if found else ()
        if len(here.intersection(voters)) < len(voters) // 2 + 1:
            return False
    return True


class DiskSource:
    """Gives the parts of a backup from the best copies, as a cluster's leaders would."""

    def __init__(self, cluster: str, copies: dict[int, list[ShardCopy]]) -> None:
        """cluster: its name. A shard without a copy is empty in the backup."""
        self.info = BackupTicket(cluster, len(copies), __version__, "")
        self._copies = {number: found[0] for number, found in copies.items() if found}
        written_ms = max((copy.written_ms() for copy in self._copies.values()), default=0)
        self._now_ms = written_ms or time.time_ns() // 1_000_000
        self._reader = ShardReader()
        self._shards: dict[int, Shard] = {}

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next part of a shard."""
        if shard not in self._copies:
            return BackupAnswer(BackupProgress(checkpoint=0, is_whole=True), 0, self._now_ms, 0)
        if shard not in self._shards:
            self._shards[shard] = self._opened(shard)
        return self._reader.answer(self._shards[shard], request, self._now_ms)

    def close(self) -> None:
        """Free the memory: the backup has all parts."""
        self._shards.clear()

    def _opened(self, number: int) -> Shard:
        """Return a shard with all entries of its log applied, committed or not."""
        copy, config = self._copies[number], Config(shards=self.info.shards)
        shard = open_shard(config, MACHINES, number, copy.group, SeededChance(0), config.node_id)
        while shard.applied < copy.last:
            for entry in copy.group.entries(shard.applied + 1, copy.last + 1, READ_BYTES):
                shard.apply(entry)
        return shard
