"""Builds a node's shards from their storage and the node's `Config`."""

from collections.abc import Iterable, Mapping

from broker.config import Config, raft_id
from broker.core.shard.contract import Machine
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.core.shard.shard import Shard
from broker.wire.placement import preferred_leader, replicas_of, shard_of
from broker.wire.plans import TOPOLOGY
from raftlog.config import Config as RaftConfig
from raftlog.node import RawNode
from raftlog.randomness import RandomSource
from raftlog.storage import GroupStorage


def replicas(config: Config) -> dict[int, tuple[str, ...]]:
    """Return the names of the nodes that host each shard."""
    nodes = [peer.id for peer in config.cluster_nodes]
    return {
        shard: replicas_of(shard, nodes, config.replication_factor)
        for shard in range(config.shards)
    }


def voters(config: Config) -> dict[int, tuple[int, ...]]:
    """Map each shard that this node hosts to its voters' Raft IDs."""
    return {
        shard: tuple(map(raft_id, nodes))
        for shard, nodes in replicas(config).items()
        if config.node_id in nodes
    }


def preferred_leaders(config: Config) -> dict[int, str]:
    """Return the name of the preferred leader of each shard."""
    return {shard: preferred_leader(nodes) for shard, nodes in replicas(config).items()}


def open_shards(
    config: Config,
    machines: Iterable[type[Machine]],
    storages: Mapping[int, GroupStorage],
    random: RandomSource,
    incarnation: int = 0,
) -> dict[int, Shard]:
    """Open one shard for each item in `storages`, and return them keyed by shard number."""
    preferred = preferred_leaders(config)
    return {
        number: open_shard(
            config, machines, number, storage, random, preferred[number], incarnation=incarnation
        )
        for number, storage in storages.items()
    }


def open_shard(
    config: Config,
    machines: Iterable[type[Machine]],
    number: int,
    storage: GroupStorage,
    random: RandomSource,
    preferred: str,
    *,
    incarnation: int = 0,
) -> Shard:
    """Open a shard and restore its latest checkpoint.

    `machines` are the services' state machine classes, and `preferred` is the name of the shard's
    preferred leader.
    """
    mark = storage.checkpoint
    raft = RawNode(
        RaftConfig(
            id=raft_id(config.node_id, incarnation),
            election_tick=config.election_ticks,
            heartbeat_tick=config.heartbeat_ticks,
            max_entry_bytes_per_message=config.entry_bytes_max,
            max_uncommitted_bytes=config.proposed_bytes_max,
            eager_commit=number == TOPOLOGY,
            low_priority_followers=config.batch_delay_ms > 0 and number != TOPOLOGY,
            applied=mark.index if mark is not None else 0,
            rng=random,
        ),
        storage,
    )
    if preferred != config.node_id:
        raft.set_election_timeout(2 * config.election_ticks)
    shard = Shard(
        number,
        raft,
        new_machine(config, machines, number),
        storage,
        entry_bytes_max=config.entry_bytes_max,
        entry_commands_max=config.entry_commands_max,
    )
    if mark is not None:
        shard.restore(mark.index)
    return shard


def initial_limits(config: Config) -> Limits:
    """Return the limits from this node's settings, which apply until the log sets limits."""
    return Limits(
        queues_max=config.queues_max,
        bindings_max=config.bindings_max,
        exchanges_max=config.exchanges_max,
        sessions_max=config.sessions_max,
        consumers_per_session_max=config.consumers_per_session_max,
        results_per_shard_max=config.results_per_shard_max,
        parts_per_chord_max=config.parts_per_chord_max,
    )


def new_machine(config: Config, machines: Iterable[type[Machine]], shard: int) -> ShardMachine:
    """Return an empty state machine for a replicated shard or the memory shard."""
    count = config.shards - 1

    def place(vhost: str, name: str) -> int:
        """Return a queue's shard. Shard 0 is reserved for topology and sessions."""
        return 1 + shard_of(vhost, name, count)

    return ShardMachine(
        machines, shard=shard, shards=config.shards, limits=initial_limits(config), place=place
    )
