"""Handles cluster-wide `Inspect` requests, which gather statistics from all nodes."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from broker.cluster.cluster import Cluster
from broker.errors import Code
from broker.metadata.listing import FILTERS
from broker.protocol import Inspect, RefusedAnswer, Replied
from broker.sessions.combined_status import GatheredStatus, Inspection, NodeReport, report
from broker.sessions.node_status import StatusReporter
from broker.sessions.roles import ADMIN_INSPECT_KINDS, AccessRules
from broker.sessions.sessions import LocalSession, LocalSessions
from broker.wire.peers import PeerRequest
from broker.wire.status import (
    NodeStatus,
)

KINDS = ("queues", "sessions", "caches", "status")

INSPECTION_MS = 1000
"""Timeout after which a response is built from the replies received so far."""


class Inspector:
    """Queries all reachable nodes and responds to the client once they have replied."""

    def __init__(
        self, cluster: Cluster, sessions: LocalSessions, status: StatusReporter, access: AccessRules
    ) -> None:
        self._cluster, self._sessions, self._status = cluster, sessions, status
        self._access = access
        self._inspections: dict[int, Inspection] = {}
        self._count = 0

    def inspect(self, local: LocalSession, operation: Inspect) -> None:
        """Start handling a client's `Inspect` request."""
        if operation.what not in (*KINDS, *ADMIN_INSPECT_KINDS):
            names = ", ".join((*KINDS, *FILTERS, *ADMIN_INSPECT_KINDS))
            text = f"cannot inspect '{operation.what}'; choose one of {names}"
            self._cluster.counters.refused += 1
            local.respond(RefusedAnswer(operation.seq, Code.INVALID_ARGUMENT, text))
            return
        session, seq, what = local.caller.session, operation.seq, operation.what
        self.gather(what, lambda gathered: self._respond(session, seq, what, gathered))

    def gather(self, what: str, then: Callable[[GatheredStatus], None]) -> None:
        """Query all nodes, and call `then` once with their replies and the local status.

        The callback runs within about a second, or immediately if no peer is reachable.
        """

        def on_report(known: NodeReport) -> None:
            ids = {(r.vhost, r.name): r.id for r in self._cluster.topology.queues()}
            then(GatheredStatus(self._status.capture_status(), known, ids))

        self.query_nodes(what, on_report)

    def query_nodes(self, what: str, then: Callable[[NodeReport], None]) -> None:
        """Query all nodes, and call `then` with the `NodeReport` merged from their replies."""
        self._count += 1
        number = self._count
        peers = self._cluster.peers.values()
        heard = [peer for peer in peers if self._cluster.is_reachable(peer) and not peer.unlisted]
        self._inspections[number] = Inspection(
            self._cluster.now_ms,
            {peer.node for peer in heard},
            self._status.build_report(what),
            then,
        )
        for peer in heard:
            peer.records.append(PeerRequest(number, what))
        if not heard:
            self._complete(number)

    def build_reply(self, what: str) -> object:
        """Return the reply to a peer's inspection request. It is empty if `what` is unknown."""
        return self._status.build_report(what)

    def on_reply(self, number: int, node: str, value: object) -> None:
        """Handle a peer's reply to an inspection."""
        inspection = self._inspections.get(number)
        if inspection is not None and inspection.add(node, value):
            self._complete(number)

    def expire(self) -> None:
        """Complete timed-out inspections with the replies received so far."""
        for number, inspection in list(self._inspections.items()):
            if self._cluster.now_ms - inspection.asked_ms > INSPECTION_MS:
                self._complete(number)

    def _complete(self, number: int) -> None:
        inspection = self._inspections.pop(number)
        inspection.then(inspection.known)

    def _respond(self, session: int, seq: int, what: str, gathered: GatheredStatus) -> None:
        local = self._sessions.by_session.get(session)
        if local is None:
            return
        plain = report(what, gathered.known, self._filter_visible(session, gathered.status()))
        if what == "security":
            plain["on"] = self._cluster.access.on
        local.respond(Replied(seq, plain))

    def _filter_visible(self, session: int, status: NodeStatus) -> NodeStatus:
        """Return `status` without the virtual hosts that the session's user cannot access."""
        if not self._access.is_restricted(session):
            return status
        sees = self._access.can_view
        return msgspec.structs.replace(
            status,
            queues=[each for each in status.queues if sees(session, each.vhost)],
            sessions=[each for each in status.sessions if sees(session, each.vhost)],
            paused_tasks=[each for each in status.paused_tasks if sees(session, each.vhost)],
        )
