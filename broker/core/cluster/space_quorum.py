"""Decides whether the shards can do without a node that is short of disk space or memory.

A node's gauge is *outvoted* if a majority of each of its shards has clearly more space. Nodes of
equal size therefore fill up together, and the best majority of a shard is never outvoted.
"""

from collections.abc import Iterable

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.placement import ReplicaSet
from broker.core.cluster.pressure import is_short, low_mark
from broker.wire.plans import TOPOLOGY
from broker.wire.pressure import MEMORY, Gauge, PressureReport


def binds(cluster: Cluster, node: str, gauge: Gauge) -> bool:
    """Return whether a node's gauge may cause rejections and evictions."""
    return not cluster.pressure.stands_aside(node) and not is_outvoted(cluster, node, gauge)


def is_outvoted(cluster: Cluster, node: str, gauge: Gauge) -> bool:
    """Return whether a majority of each of a node's shards has clearly more space than `gauge`."""
    roomy = (id for id, report in _covering(cluster).items() if _has_more_room(report, gauge))
    return _have_majorities(cluster, roomy, without=node)


def is_covered(cluster: Cluster) -> bool:
    """Return whether a majority of each of this node's shards stores new entries without it."""
    return _have_majorities(cluster, _covering(cluster), without=cluster.node)


def is_needed(cluster: Cluster) -> bool:
    """Return whether one of this node's shards has no majority without it, or has no leader."""
    since_ms = cluster.now_ms - cluster.config.link_lost_ms
    return not _have_majorities(cluster, _working(cluster), without=cluster.node) or any(
        cluster.claimed_ms[number] < since_ms for number in _shards_of(cluster, cluster.node)
    )


def _working(cluster: Cluster) -> dict[int, str]:
    """Return the nodes that take part in their shards and are not about to stop, by Raft ID."""
    peers = (peer for peer in cluster.peers.values() if cluster.is_connected(peer))
    nodes = {peer.raft_id: peer.node for peer in peers if cluster.can_lead(peer)}
    if not (cluster.is_out or cluster.leaving):
        nodes[cluster.raft_id] = cluster.node
    return nodes


def _covering(cluster: Cluster) -> dict[int, PressureReport]:
    known = cluster.pressure.known
    reports = ((id, known[node].report) for id, node in _working(cluster).items() if node in known)
    return {id: report for id, report in reports if report.can_cover}


def _has_more_room(report: PressureReport, than: Gauge) -> bool:
    return not any(map(is_short, report.gauges)) and all(
        each.free - each.reserve >= than.free - than.reserve + _gap(each)
        for each in report.gauges
        if each.reserve and (each.resource == MEMORY) == (than.resource == MEMORY)
    )


def _gap(gauge: Gauge) -> float:
    """Return by how many bytes nodes of equal size can differ, because of logs and clients."""
    return gauge.reserve if gauge.resource == MEMORY else max(2 * gauge.reserve, low_mark(gauge))


def _have_majorities(cluster: Cluster, ids: Iterable[int], *, without: str) -> bool:
    return cluster.has_majorities(_shards_of(cluster, without).values(), ids, without)


def _shards_of(cluster: Cluster, node: str) -> dict[int, ReplicaSet]:
    """Return shard 0 and the shards in which a node or its predecessor votes.

    The leaders' reports come first, because a node that stands aside misses membership changes.
    """
    sets = dict(cluster.placement.replica_sets)
    for number in cluster.shards.keys() - sets.keys():
        sets[number] = ReplicaSet.from_membership(cluster.shards[number].raft.membership)
    return {
        number: kept
        for number, kept in sets.items()
        if number == TOPOLOGY or node in map(cluster.names.get, kept.voters)
    }
