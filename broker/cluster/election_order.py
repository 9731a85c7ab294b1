"""Decides when nodes stand for election: who is first if the process of a leader seems dead, and
how long a candidate waits for slow disks."""

from __future__ import annotations

import math
from collections import Counter

from broker.cluster.cluster import Cluster
from broker.wire.placement import succession
from raftlog.node import RawNode, Role

SHARDS_PER_TICK = 2
"""Elections that one node begins together. They share fsyncs; the limit bounds a turn's work."""
RANK_TICKS = 4
"""How many ticks later the next node in the order stands."""


def waits(cluster: Cluster, dead: str) -> dict[int, int]:
    """Return how many ticks this node waits before it stands.

    The result has each shard that `dead` leads and this node keeps.
    """
    waits: dict[int, int] = {}
    able = {name for name, peer in cluster.peers.items() if cluster.can_lead(peer)}
    able.add(cluster.node)
    before: Counter[int] = Counter()  # by rank: number of shards that come first
    for number, shard in sorted(cluster.shards.items()):
        raft = shard.raft
        if not raft.leader or cluster.names.get(raft.leader) != dead:
            continue
        voters = [cluster.names.get(voter, "") for voter in raft.membership.voters]
        order = succession(number, [name for name in voters if name in able and name != dead])
        order = tuple(sorted(order, key=cluster.is_spared))  # drained and slow ones come last
        rank = order.index(cluster.node) if cluster.node in order else len(order)
        waits[number] = 1 + before[rank] // SHARDS_PER_TICK + rank * RANK_TICKS
        before[rank] += 1
    return waits


def waits_for_disks(cluster: Cluster, raft: RawNode) -> bool:
    """Return whether this tick does not count for an election, because disks write its votes.

    Otherwise no election would end where a write takes longer than the election timeout. Voters
    wait as long as the candidate, or they would overtake it.
    """
    if not raft.is_term_durable:
        return cluster.disk_speed.is_writing
    if raft.role is Role.PRE_CANDIDATE:
        return False  # pre-votes need no disk
    return not cluster.is_turn_of(1 + timeouts_for_votes(cluster, raft))


def timeouts_for_votes(cluster: Cluster, raft: RawNode) -> int:
    """Return how many whole election timeouts pass until a majority has written its votes."""
    # A voter ends the write that it has begun, and then writes its vote.
    writes_ms = 2 * cluster.majority_write_us(raft) / 1000
    timeout_ms = cluster.config.election_ticks * cluster.config.tick_ms
    return int(writes_ms // timeout_ms) if writes_ms < math.inf else 0
