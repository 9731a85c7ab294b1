"""A backup source that reads the most up-to-date replica of each shard from surviving disks.

The best replica is the one that would win a Raft election. Its entire log is used, because even an
entry not marked as committed may have been confirmed to a client.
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
from raftlog.quorum import VoteResult, joint_vote
from raftlog.randomness import SeededRandom
from raftlog.storage import GroupStorage
from raftlog.store.store import LmdbStore

READ_BYTES: Final = 4 << 20
"""Number of bytes of log entries read per batch."""


class Disk(NamedTuple):
    """The opened data directory of a stopped node."""

    node: str
    store: LmdbStore
    charter: ClusterIdentity
    can_vote: bool = True  #: the directory is neither outdated nor in conflict with its peers


class ShardReplica(NamedTuple):
    """One disk's replica of a shard.

    Replicas are ordered by term and then by last index, so the most up-to-date one sorts last.
    """

    term: int  #: term of the last entry
    last: int
    commit: int  #: highest index that this replica knows to be committed
    node: str
    group: GroupStorage

    def written_ms(self) -> int:
        """Return the time of the last timestamped entry, or 0 if there is none."""
        for index in range(self.last, self.group.first_index() - 1, -1):
            if has_commands(entry := self.group.entry(index)):
                return int(Batch(entry.data).now_ms)
        if (mark := self.group.checkpoint) is None:
            return 0
        state = b"".join(map(self.group.chunk, range(mark.chunks)))
        return msgspec.msgpack.decode(state, type=_StateHead).now_ms


class _StateHead(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of a `MachineState`, decoded only to read its timestamp."""

    format: int
    shard: int
    applied: int
    now_ms: int


def find_replicas(disks: Sequence[Disk]) -> dict[int, list[ShardReplica]]:
    """Return the replicas of each shard, best first."""
    copies: dict[int, list[ShardReplica]] = {
        number: [] for number in range(disks[0].charter.shards)
    }
    for disk in disks:
        for number, group in disk.store.storages.items():
            last, commit = group.last_index(), group.initial_state()[0].commit
            if last:  # skip empty replicas
                copies[number].append(
                    ShardReplica(group.term(last), last, commit, disk.node, group)
                )
    return {n: sorted(each, key=lambda c: c[:2], reverse=True) for n, each in copies.items()}


def has_majority(disks: Sequence[Disk], copies: dict[int, list[ShardReplica]]) -> bool:
    """Return whether these disks form a quorum for every shard, so that no recovery is needed."""
    here = {raft_id(disk.node, disk.charter.incarnation): True for disk in disks if disk.can_vote}
    for found in copies.values():
        if not found:
            return False
        membership = found[0].group.initial_state()[1]
        if joint_vote(membership.voters, membership.outgoing, here) is not VoteResult.WON:
            return False
    return True


class DiskSource:
    """A backup source that reads from the best replicas instead of from live leaders."""

    def __init__(self, cluster: str, copies: dict[int, list[ShardReplica]]) -> None:
        """Prepare a source for the named cluster. A shard with no replica is backed up as empty."""
        self.info = BackupTicket(cluster, len(copies), __version__, "")
        self._copies = {number: found[0] for number, found in copies.items() if found}
        written_ms = max((copy.written_ms() for copy in self._copies.values()), default=0)
        self._now_ms = written_ms or time.time_ns() // 1_000_000
        self._reader = ShardReader()
        self._shards: dict[int, Shard] = {}

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next piece of a shard's backup data."""
        if shard not in self._copies:
            return BackupAnswer(BackupProgress(checkpoint=0, is_whole=True), 0, self._now_ms, 0)
        if shard not in self._shards:
            self._shards[shard] = self._open_shard(shard)
        return self._reader.answer(self._shards[shard], request, self._now_ms)

    def close(self) -> None:
        """Release the shards' memory once all parts have been fetched."""
        self._shards.clear()

    def _open_shard(self, number: int) -> Shard:
        """Open a shard and apply its entire log, including uncommitted entries."""
        copy, config = self._copies[number], Config(shards=self.info.shards)
        shard = open_shard(config, MACHINES, number, copy.group, SeededRandom(0), config.node_id)
        while shard.applied < copy.last:
            for entry in copy.group.entries(shard.applied + 1, copy.last + 1, READ_BYTES):
                shard.apply(entry)
        return shard
