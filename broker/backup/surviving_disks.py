"""A backup source that reads the most up-to-date replica of each shard from surviving disks.

The best replica is the one that would win a Raft election. Its entire log is used, because even an
entry not marked as committed may have been confirmed to a client.
"""

import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.config import Config, raft_id
from broker.core.cluster.backup import (
    BackupAnswer,
    BackupProgress,
    BackupRequest,
    BackupTicket,
    ShardReader,
)
from broker.core.cluster.members.identity import ClusterIdentity
from broker.core.shard.opening import open_shard
from broker.core.shard.shard import Shard
from broker.errors import ConfigError
from broker.server.recovery.messages import NodeReport, ReplicaReport
from broker.server.recovery.reports import report_store
from broker.server.services import MACHINES
from broker.text.formatting import timestamp_text
from broker.version import __version__
from broker.wire.plans import TOPOLOGY
from raftlog.quorum import VoteResult, joint_vote
from raftlog.randomness import SeededRandom
from raftlog.store.store import LmdbStore

READ_BYTES: Final = 4 << 20
"""Number of bytes of log entries read per batch."""


class Disk(NamedTuple):
    """The opened data directory of a stopped node."""

    node: str
    store: LmdbStore
    charter: ClusterIdentity
    can_vote: bool = True  #: the directory is neither outdated nor in conflict with its peers


class Survivors:
    """The replicas on a cluster's remaining disks."""

    def __init__(self, reports: Mapping[str, NodeReport]) -> None:
        """Rank the replicas of each disk. Raise `ConfigError` unless they are of one cluster."""
        self.reports = reports
        filled = {n: each for n, each in sorted(reports.items()) if each.replicas} or reports
        charters = {node: each.charter for node, each in filled.items() if each.charter}
        if len({each.cluster for each in charters.values()}) != 1:
            ids = ", ".join(f"{node}: {each.cluster.hex()}" for node, each in charters.items())
            raise ConfigError(f"the nodes belong to different clusters ({ids})")
        first = next(iter(charters.values()))
        self.replicas = {
            number: _ranked([e.replicas[number] for e in filled.values() if number in e.replicas])
            for number in range(first.shards)
        }
        """The replicas of each shard, best first."""
        zero = self.replicas[TOPOLOGY]
        self.charter = charters[zero[0].node] if zero else first  #: has the latest node list
        self.written_ms = max((c[0].written_ms for c in self.replicas.values() if c), default=0)

    def has_majority(self) -> bool:
        """Return whether the disks form a quorum for every shard, so that no recovery is needed."""
        return all(map(self._has_majority, self.replicas))

    def settled_ms(self) -> int:
        """Return the time of the oldest disk that a recovery needs.

        A transfer that another shard completed later may be missing from its destination. Shards
        with a majority do not show a disk's age, because they may have run since it was restored.
        """
        ages: dict[str, int] = {}
        for number, found in self.replicas.items():
            for each in () if self._has_majority(number) else found:
                ages[each.node] = max(ages.get(each.node, 0), each.written_ms)
        times = [
            max(ages[e.node] for e in found if (e.term, e.last) == (found[0].term, found[0].last))
            for number, found in self.replicas.items()
            if found and not self._has_majority(number)
        ]
        return min(times, default=self.written_ms)

    def describe_losses(self) -> str:
        """Describe the data that may be missing after the recovery."""
        text = (
            f"These disks contain the changes made up to {timestamp_text(self.written_ms)}. Later "
            "messages, results and settings may be lost, and so may earlier ones if a shard's "
            "replica was lagging. Messages that were consumed after that time will be redelivered."
        )
        if gone := [str(number) for number, found in self.replicas.items() if not found]:
            text += (
                f" No disk has shard {', '.join(gone)}: its queues, results and locks are empty."
            )
        for number, found in self.replicas.items():
            if later := [each.node for each in found if each.term > found[0].term]:
                text += f" Shard {number} omits what {', '.join(later)} added to an older log."
        return text

    def _has_majority(self, number: int) -> bool:
        if not self.replicas[number]:
            return False
        here = {
            raft_id(node, each.charter.incarnation): True
            for node, each in self.reports.items()
            if each.can_vote and each.charter and each.replicas
        }
        membership = self.replicas[number][0].membership
        return joint_vote(membership.voters, membership.outgoing, here) is VoteResult.WON


def _ranked(found: list[ReplicaReport]) -> list[ReplicaReport]:
    """Sort replicas as an election would, except for those that lack committed entries.

    Old copies of disks can elect a leader among themselves, which gives a short log a high term.
    """
    commit = max((each.commit for each in found), default=0)
    return sorted(found, key=lambda each: (each.last >= commit, each.term, each.last), reverse=True)


def find_replicas(disks: list[Disk]) -> Survivors:
    """Rank the replicas in opened directories."""
    return Survivors(
        {
            label: report_store(label, disk.store, disk.charter, None, can_vote=disk.can_vote)
            for label, disk in label_disks(disks).items()
        }
    )


def label_disks(disks: list[Disk]) -> dict[str, Disk]:
    """Name each disk after its node, and further copies of a node's disk after their position."""
    labeled: dict[str, Disk] = {}
    for position, disk in enumerate(disks, 1):
        labeled[f"{disk.node} ({position})" if disk.node in labeled else disk.node] = disk
    return labeled


class DiskSource:
    """A backup source that reads from the best replicas instead of from live leaders."""

    def __init__(
        self, found: Survivors, readers: Mapping[str, Callable[[int, BackupRequest], BackupAnswer]]
    ) -> None:
        """`readers` has each node's `StoreReader.part`. A shard with no replica is left empty."""
        self.info = BackupTicket(found.charter.name, found.charter.shards, __version__, "")
        self._readers = {n: readers[each[0].node] for n, each in found.replicas.items() if each}
        self._now_ms = found.written_ms or time.time_ns() // 1_000_000

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next piece of a shard's backup data."""
        if shard not in self._readers:
            return BackupAnswer(BackupProgress(checkpoint=0, is_whole=True), 0, self._now_ms, 0)
        return replace(self._readers[shard](shard, request), now_ms=self._now_ms)

    def close(self) -> None:
        """Release the shards' memory once all parts have been fetched."""
        self._readers.clear()


class StoreReader:
    """Reads the shards of one store for a backup."""

    def __init__(self, store: LmdbStore, shards: int) -> None:
        self._store, self._config = store, Config(shards=shards)
        self._reader = ShardReader()
        self._shards: dict[int, Shard] = {}

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next piece of a shard. Raise `ConfigError` if the store does not have it."""
        if shard not in self._store.storages:
            raise ConfigError(f"it has no replica of shard {shard}")
        if shard not in self._shards:
            self._shards[shard] = self._open_shard(shard)
        return self._reader.answer(self._shards[shard], request, 0)

    def _open_shard(self, number: int) -> Shard:
        """Open a shard and apply its entire log, including uncommitted entries."""
        group, config = self._store.storages[number], self._config
        shard = open_shard(config, MACHINES, number, group, SeededRandom(0), config.node_id)
        while shard.applied < (last := group.last_index()):
            for entry in group.entries(shard.applied + 1, last + 1, READ_BYTES):
                shard.apply(entry)
        return shard
