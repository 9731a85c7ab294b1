"""Decides when a node that still works may stop in order to be rebuilt.

It keeps serving until the cluster would grant the rebuild. Two nodes that stopped together could
cost the majority, so each first announces its plan, and gives way to nodes with lower names.
"""

from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members import rebuilds
from broker.core.cluster.notices import Wait
from broker.wire.peers import Cause, RebuildRequest

NOTICE_MS: Final = 2000
"""How long a plan is announced before the node stops: several heartbeats."""


class PlannedRebuild:
    """Turns `DataStatus.wanted_rebuilds` into `due`, and reports why it has to wait."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._since_ms = 0
        self._logged: Wait | None = None
        self.due: Cause | None = None  #: the node should hand over its shards, stop and ask

    def update(self) -> None:
        cluster, wanted = self._cluster, self._cluster.data.wanted_rebuilds
        cause = Cause.REQUESTED if Cause.REQUESTED in wanted else min(wanted, default=None)
        if cluster.leaving:
            return
        why = None if cause is None else self._why_waiting(cause)
        if why:
            cluster.data.waiting_rebuilds.record(cluster.node, why, cluster.now_ms)
            if why != self._logged:
                cluster.log(f"node {cluster.node} cannot be rebuilt yet: {why.text}")
        else:
            cluster.data.waiting_rebuilds.discard(cluster.node)
        self._logged = why
        if not cluster.data.plans_rebuild:
            self._since_ms = cluster.now_ms
        cluster.data.plans_rebuild = cause is not None and not why
        is_due = cluster.data.plans_rebuild and cluster.now_ms - self._since_ms >= NOTICE_MS
        self.due = cause if is_due else None

    def _why_waiting(self, cause: Cause) -> Wait | None:
        cluster = self._cluster
        peers = [peer for peer in cluster.peers.values() if cluster.is_connected(peer)]
        if cause is Cause.REQUESTED and not peers and cluster.forks_seen():
            return None  # only the other side of the fork can decide
        node = cluster.members.get(cluster.node)
        if node is None:
            return Wait("it does not have the node list yet")
        for peer in peers:
            if peer.leaving and not cluster.pressure.stands_aside(peer.node):
                return Wait(f"{peer.node} is stopping")
            if peer.plans_rebuild and peer.node < cluster.node:
                return rebuilds.queued_behind(peer.node)
        why = rebuilds.why_not_rebuilt(cluster, node, RebuildRequest(cause, b"", cluster.head.disk))
        # The leaders' reports decide, because a node that stands aside has an outdated node list.
        moving = [kept for kept in cluster.placement.replica_sets.values() if not kept.version]
        awaited = {id for kept in moving for id in kept.learners}
        # Two nodes that are both awaited must not wait for each other.
        if why or cause is Cause.REQUESTED or cluster.raft_id in awaited:
            return why
        for peer in peers:
            if cluster.counts_for_quorum(peer) and peer.raft_id in awaited:
                return Wait(f"{peer.node} is still receiving replicas", is_routine=True)
        return None
