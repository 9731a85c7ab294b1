"""Handles cluster-wide `Inspect` requests, which gather statistics from all nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from broker.cluster.cluster import Cluster
from broker.errors import Code
from broker.metadata.listing import FILTERS, filter_fault
from broker.protocol import Inspect, RefusedAnswer, Replied
from broker.sessions.combined_status import (
    CountedQueue,
    GatheredStatus,
    Inspection,
    NodeReport,
    queue_statuses,
    report,
)
from broker.sessions.node_status import StatusReporter
from broker.sessions.queue_counter import OnCounted, QueueCounter, in_steps
from broker.sessions.roles import ADMIN_INSPECT_KINDS, AccessRules
from broker.sessions.sessions import LocalSession, LocalSessions
from broker.sessions.steps import StepRunner
from broker.wire.peers import PeerRequest, PeerResponse
from broker.wire.status import (
    NodeStatus,
)

KINDS = ("queues", "sessions", "caches", "status")

INSPECTION_MS = 1000
"""Timeout after which a response is built from the replies received so far."""
MS_PER_QUEUE = 0.5
"""Additional time for a peer to count each queue, which it does between serving its clients."""
COUNTING_MS_MAX = 3000
"""Limit on that additional time, so that a partial response precedes the client's timeout."""

WITH_QUEUES = ("queues", "status")
"""The kinds that count the queues, which takes many steps in a large cluster."""
QUEUE_FILTERS = ("vhost", "name")
LISTINGS_MAX = 1000
"""Maximum number of clients' requests for all queues that are in progress. Others are rejected."""


class Inspector:
    """Queries all reachable nodes and responds to the client once they have replied."""

    def __init__(
        self, cluster: Cluster, sessions: LocalSessions, status: StatusReporter, access: AccessRules
    ) -> None:
        self._cluster, self._sessions, self._status = cluster, sessions, status
        self._access = access
        self._inspections: dict[int, Inspection] = {}
        self._count = self._listings = 0
        self._counters = {
            led_only: QueueCounter(cluster, partial(status.count_queues, led_only=led_only))
            for led_only in (False, True)
        }
        self._responses = StepRunner(cluster)

    def inspect(self, local: LocalSession, operation: Inspect) -> None:
        """Start handling a client's `Inspect` request."""
        session, what, wanted = local.caller.session, operation.what, operation.arguments or {}
        if what not in (*KINDS, *ADMIN_INSPECT_KINDS):
            names = ", ".join((*KINDS, *FILTERS, *ADMIN_INSPECT_KINDS))
            text = f"cannot inspect '{what}'; choose one of {names}"
            self._refuse(local, operation, Code.INVALID_ARGUMENT, text)
        elif what == "queues" and (fault := filter_fault(QUEUE_FILTERS, wanted)):
            self._refuse(local, operation, Code.INVALID_ARGUMENT, fault)
        elif what not in WITH_QUEUES:
            self.query_nodes(what, lambda known: self._respond(session, operation, known, []))
        elif what == "queues" and len(wanted) == len(QUEUE_FILTERS):
            self._show_queue(session, operation, (str(wanted["vhost"]), str(wanted["name"])))
        elif self._listings >= LISTINGS_MAX:
            text = f"this node is already listing the queues for {LISTINGS_MAX:,} requests"
            self._refuse(local, operation, Code.RESOURCE_EXHAUSTED, text)
        else:
            self._listings += 1
            self._collect(
                what,
                lambda *found: self._responses.start(self._list_queues(session, operation, *found)),
            )

    def gather(self, what: str, then: Callable[[GatheredStatus], None]) -> None:
        """Query all nodes, and call `then` once with their replies and the local status.

        The status has queues only if `what` is in `WITH_QUEUES`.
        """

        def complete(known: NodeReport, queues: list[CountedQueue]) -> None:
            status = self._status.capture_status(partial(queue_statuses, queues, known))
            then(GatheredStatus(status, known))

        self._collect(what, complete)

    def capture_status(self, then: Callable[[Callable[[], NodeStatus]], None]) -> None:
        """Call `then` with a thread-safe function that builds this node's own status."""

        def complete(queues: list[CountedQueue]) -> None:
            then(self._status.capture_status(partial(queue_statuses, queues, None)))

        self._counters[False].request(complete)

    def _collect(self, what: str, then: Callable[[NodeReport, list[CountedQueue]], None]) -> None:
        """Query all nodes, and then count the queues if `what` needs them."""
        self.query_nodes(what, lambda known: self._count_queues(what, None, partial(then, known)))

    def _count_queues(
        self, what: str, only: tuple[str, str] | None, then: OnCounted, *, led_only: bool = False
    ) -> None:
        if what not in WITH_QUEUES:
            then([])
        elif only is not None:
            then(list(self._status.count_queues(only, led_only=led_only)))
        else:
            self._counters[led_only].request(then)

    def query_nodes(
        self, what: str, then: Callable[[NodeReport], None], only: tuple[str, str] | None = None
    ) -> None:
        """Query all nodes, and call `then` with the `NodeReport` merged from their replies.

        `only` is the (vhost, name) of the one queue that the peers need to count.
        """
        self._count += 1
        number = self._count
        peers = self._cluster.peers.values()
        heard = [peer for peer in peers if self._cluster.is_reachable(peer) and not peer.unlisted]
        known = self._status.build_report(what)
        known.missing = {peer.node: True for peer in peers if not peer.unlisted}
        deadline_ms = self._cluster.now_ms + INSPECTION_MS
        if what in WITH_QUEUES and only is None:
            queues = self._cluster.topology.queue_count
            deadline_ms += min(COUNTING_MS_MAX, int(MS_PER_QUEUE * queues))
        self._inspections[number] = Inspection(
            deadline_ms, {peer.node for peer in heard}, known, then
        )
        for peer in heard:
            peer.records.append(PeerRequest(number, what, only))
        if not heard:
            self._complete(number)

    def reply(self, node: str, request: PeerRequest) -> None:
        """Reply to a peer's inspection request. The reply is empty if its kind is unknown."""
        led = [shard for shard in self._cluster.shards.values() if shard.in_service]

        def send(queues: list[CountedQueue]) -> None:
            known = self._status.build_report(request.what)
            known.counts = {queue.record.id: queue.counts for queue in queues}
            known.led = {shard.number: True for shard in led if shard.in_service}
            if (peer := self._cluster.peers.get(node)) is not None:
                peer.records.append(PeerResponse(request.number, known))

        self._count_queues(request.what, request.queue, send, led_only=True)

    def on_reply(self, number: int, node: str, value: object) -> None:
        """Handle a peer's reply to an inspection."""
        inspection = self._inspections.get(number)
        if inspection is not None and inspection.add(node, value):
            self._complete(number)

    def expire(self) -> None:
        """Complete timed-out inspections with the replies received so far."""
        for number, inspection in list(self._inspections.items()):
            if self._cluster.now_ms > inspection.deadline_ms:
                self._complete(number)

    def _complete(self, number: int) -> None:
        inspection = self._inspections.pop(number)
        inspection.then(inspection.known)

    # --- responses to clients -------------------------------------------------------------

    def _refuse(self, local: LocalSession, operation: Inspect, code: Code, text: str) -> None:
        self._cluster.counters.refused += 1
        local.respond(RefusedAnswer(operation.seq, code, text))

    def _show_queue(self, session: int, operation: Inspect, place: tuple[str, str]) -> None:
        def respond(known: NodeReport) -> None:
            queues = list(self._status.count_queues(place))
            self._respond(session, operation, known, self._rows(session, operation, known, queues))

        self.query_nodes(operation.what, respond, place)

    def _list_queues(
        self, session: int, operation: Inspect, known: NodeReport, queues: list[CountedQueue]
    ) -> Iterator[None]:
        rows: list[msgspec.Raw] = []
        for part, is_last in in_steps(queues):
            rows += self._rows(session, operation, known, part)
            if is_last or session not in self._sessions.by_session:
                break
            yield
        self._listings -= 1
        self._respond(session, operation, known, rows)

    def _rows(
        self, session: int, operation: Inspect, known: NodeReport, queues: list[CountedQueue]
    ) -> list[msgspec.Raw]:
        """Encode the statuses of the queues that the client has requested and may see."""
        if session not in self._sessions.by_session:
            return []
        wanted = (operation.arguments or {}) if operation.what == "queues" else {}
        for name, value in wanted.items():
            queues = [each for each in queues if getattr(each.record, name) == value]
        if self._access.is_restricted(session):
            queues = [each for each in queues if self._access.can_view(session, each.record.vhost)]
        plain = msgspec.to_builtins(queue_statuses(queues, known))
        return [msgspec.Raw(msgspec.msgpack.encode(row)) for row in plain]

    def _respond(
        self, session: int, operation: Inspect, known: NodeReport, queues: list[msgspec.Raw]
    ) -> None:
        local, what = self._sessions.by_session.get(session), operation.what
        if local is None:
            return
        plain: Any = queues
        if what != "queues":
            own = self._status.capture_status(with_services=what == "status")
            status = self._filter_visible(session, GatheredStatus(own, known).status())
            plain = report(what, known, status)
        if what == "status":
            plain["queues"] = queues
        elif what == "security":
            plain["on"] = self._cluster.access.on
        local.respond(Replied(operation.seq, plain))

    def _filter_visible(self, session: int, status: NodeStatus) -> NodeStatus:
        """Return `status` without the virtual hosts that the session's user cannot access."""
        if not self._access.is_restricted(session):
            return status
        sees = self._access.can_view
        return msgspec.structs.replace(
            status,
            sessions=[each for each in status.sessions if sees(session, each.vhost)],
            paused_tasks=[each for each in status.paused_tasks if sees(session, each.vhost)],
        )
