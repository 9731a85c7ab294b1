"""Election timing: the order of candidates after a leader fails, and delays for slow disks."""

import math
from collections import Counter

from broker.core.cluster.cluster import Cluster
from broker.wire.placement import succession
from raftlog.node import RawNode, Role

SHARDS_PER_TICK = 2
"""Maximum number of elections that a node starts per tick.

Elections in the same tick share an fsync, and the limit bounds the work of one loop iteration.
"""
RANK_TICKS = 4
"""Number of ticks that each candidate waits after the previous one before starting an election."""


def campaign_delays(cluster: Cluster, dead: str) -> dict[int, int]:
    """Return how many ticks this node waits before starting an election, keyed by shard.

    The result covers every local replica whose leader is the node `dead`.
    """
    waits: dict[int, int] = {}
    able = {name for name, peer in cluster.peers.items() if cluster.can_lead(peer)}
    able.add(cluster.node)
    before: Counter[int] = Counter()  # rank -> number of shards already scheduled
    for number, shard in sorted(cluster.shards.items()):
        raft = shard.raft
        if not raft.leader or cluster.names.get(raft.leader) != dead:
            continue
        voters = [cluster.names.get(voter, "") for voter in raft.membership.voters]
        order = succession(number, [name for name in voters if name in able and name != dead])
        order = tuple(sorted(order, key=cluster.should_offload))  # drained and slow nodes come last
        rank = order.index(cluster.node) if cluster.node in order else len(order)
        waits[number] = 1 + before[rank] // SHARDS_PER_TICK + rank * RANK_TICKS
        before[rank] += 1
    return waits


def waits_for_disks(cluster: Cluster, raft: RawNode) -> bool:
    """Return whether to hold the election timer for this tick while votes are written to disk.

    Otherwise no election could finish when a write takes longer than the election timeout. Voters
    wait as long as the candidate does, so that they don't start a competing election.
    """
    if not raft.is_term_durable:
        return cluster.disk_speed.is_writing
    if raft.role is Role.PRE_CANDIDATE:
        return False  # pre-votes are not written to disk
    return not cluster.is_tick_due(1 + timeouts_for_votes(cluster, raft))


def timeouts_for_votes(cluster: Cluster, raft: RawNode) -> int:
    """Return how many full election timeouts it takes a majority to write their votes to disk."""
    # A voter finishes its current write before it writes the vote.
    writes_ms = 2 * cluster.majority_write_us(raft) / 1000
    timeout_ms = cluster.config.election_ticks * cluster.config.tick_ms
    return int(writes_ms // timeout_ms) if writes_ms < math.inf else 0
