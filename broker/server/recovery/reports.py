"""Describes a node's stored data, so that a recovery can choose each shard's best replica."""

from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.core.cluster.members.identity import ClusterIdentity
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.shard import Shard, has_commands
from broker.server.joining import Owner, stored_owner
from broker.server.markers import Marker
from broker.server.offline_replay import replay_committed
from broker.server.recovery.messages import NodeReport, ReplicaReport
from broker.version import __version__
from broker.wire.commands import Batch
from broker.wire.plans import TOPOLOGY
from raftlog.storage import GroupStorage
from raftlog.store.journal import JOURNAL_BYTES, JOURNAL_FILE
from raftlog.store.store import Identity, LmdbStore
from raftlog.store_errors import StoreCorrupt

MAP_BYTES: Final = 1 << 40
"""An LMDB map size that exceeds any data file. A recovery writes only a few small records."""
CACHE_BYTES: Final = 1 << 20


class _StateHead(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of a `MachineState`, decoded only to read its timestamp."""

    format: int
    shard: int
    applied: int
    now_ms: int


def open_stopped(path: Path, owner: Owner) -> LmdbStore:
    """Open the store of a node that is not serving. Raise a `StoreError` on failure."""
    journal = path / JOURNAL_FILE
    journal_bytes = journal.stat().st_size if journal.exists() else JOURNAL_BYTES
    identity = Identity(owner.cluster, owner.node)
    return LmdbStore.open(path, identity, {}, MAP_BYTES, CACHE_BYTES, journal_bytes)


def can_vote(path: Path) -> bool:
    """Return whether a directory is neither outdated nor in conflict with its peers."""
    return not (Marker.OUTDATED.is_in(path) or Marker.KEEP.is_in(path))


def report_directory(path: Path) -> NodeReport:
    """Describe a directory whose store is closed. A damaged one counts as empty."""
    owner = stored_owner(path)
    if owner is None or owner.charter is None:
        return NodeReport(__version__)
    try:
        with open_stopped(path, owner) as store:
            has_list = TOPOLOGY in store.storages
            zero = replay_committed(store, TOPOLOGY, owner.charter.shards) if has_list else None
            return report_store(owner.node, store, owner.charter, zero, can_vote=can_vote(path))
    except StoreCorrupt:
        return NodeReport(__version__)


def report_store(
    node: str,
    store: LmdbStore,
    charter: ClusterIdentity,
    shard_zero: Shard | None,
    *,
    can_vote: bool,
) -> NodeReport:
    """Describe an open store. The node list is taken from `shard_zero`, if that is given."""
    listed = shard_zero.machine[MetadataMachine].members.present if shard_zero else []
    nodes = tuple((each.name, each.host, each.port) for each in listed if each.disk or each.founder)
    replicas = {}
    for number, group in store.storages.items():
        if last := group.last_index():
            state, membership = group.initial_state()
            replicas[number] = ReplicaReport(
                node, group.term(last), last, state.commit, _written_ms(group), membership
            )
    charter = replace(charter, nodes=nodes or charter.nodes)
    return NodeReport(__version__, charter, replicas, can_vote)


def _written_ms(group: GroupStorage) -> int:
    for index in range(group.last_index(), group.first_index() - 1, -1):
        if has_commands(entry := group.entry(index)):
            return int(Batch(entry.data).now_ms)
    if (mark := group.checkpoint) is None:
        return 0
    state = b"".join(map(group.chunk, range(mark.chunks)))
    return msgspec.msgpack.decode(state, type=_StateHead).now_ms
