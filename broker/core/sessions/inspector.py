"""Handles cluster-wide `Inspect` requests, which gather statistics from all nodes."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, get_args

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.listing import FILTERS, filter_fault
from broker.core.sessions.combined_status import (
    CountedQueue,
    GatheredStatus,
    Inspection,
    NodeReport,
    queue_statuses,
    report,
)
from broker.core.sessions.node_status import StatusReporter
from broker.core.sessions.queue_counter import QueueCounter, in_steps
from broker.core.sessions.roles import ADMIN_INSPECT_KINDS, AccessRules
from broker.core.sessions.sessions import LocalSession, LocalSessions
from broker.core.sessions.steps import StepRunner
from broker.errors import Code
from broker.health.task_checks import hide_error_messages
from broker.protocol import Inspect, RefusedAnswer, Replied
from broker.wire.peers import PeerRequest, PeerResponse
from broker.wire.status import (
    NodeStatus,
    QueueContent,
    QueueStatus,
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
QUEUE_FILTERS = ("vhost", "name", "having")
CONTENTS = get_args(QueueContent)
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
        self._all_queues = QueueCounter(cluster, status.count_queues)
        self._led_queues = QueueCounter(cluster, partial(status.count_queues, led_only=True))
        self._led_queues_having = {
            each: QueueCounter(cluster, partial(status.count_selected, each)) for each in CONTENTS
        }
        # These are separate, so that a short answer does not wait for a list of all queues.
        self._responses, self._selections = StepRunner(cluster), StepRunner(cluster)
        self._statuses = StepRunner(cluster)

    def inspect(self, local: LocalSession, operation: Inspect) -> None:
        """Start handling a client's `Inspect` request."""
        session, what, wanted = local.caller.session, operation.what, operation.arguments or {}
        if what not in (*KINDS, *ADMIN_INSPECT_KINDS):
            names = ", ".join((*KINDS, *FILTERS, *ADMIN_INSPECT_KINDS))
            text = f"cannot inspect '{what}'; choose one of {names}"
            self._refuse(local, operation, Code.INVALID_ARGUMENT, text)
        elif what == "queues" and (fault := _queue_filter_fault(wanted)):
            self._refuse(local, operation, Code.INVALID_ARGUMENT, fault)
        elif what not in WITH_QUEUES:
            self.query_nodes(what, lambda known: self._respond(session, operation, known, []))
        elif what == "queues" and "vhost" in wanted and "name" in wanted:
            self._show_queue(session, operation, (str(wanted["vhost"]), str(wanted["name"])))
        elif self._listings >= LISTINGS_MAX:
            text = f"this node is already listing the queues for {LISTINGS_MAX:,} requests"
            self._refuse(local, operation, Code.RESOURCE_EXHAUSTED, text)
        else:
            self._listings += 1
            self._start_listing(session, operation)

    def gather(
        self, what: str, then: Callable[[GatheredStatus], None], only: tuple[str, str] | None = None
    ) -> None:
        """Query all nodes, and call `then` once with their replies and the local status.

        The status has queues only if `what` is in `WITH_QUEUES`, and `only` selects one of them.
        """

        # Building the rows in a thread would make the loop wait for the GIL after each system call.
        def build(known: NodeReport, queues: Iterable[CountedQueue]) -> Iterator[None]:
            rows: list[QueueStatus] = []
            for part, is_last in in_steps(queues):
                rows += queue_statuses(part, known)
                if not is_last:
                    yield
            complete(known, rows)

        def complete(known: NodeReport, rows: list[QueueStatus]) -> None:
            status = self._status.capture_status(lambda: rows, with_services=what == "status")
            then(GatheredStatus(status, known, rows))

        def count(known: NodeReport) -> None:
            if what not in WITH_QUEUES:
                complete(known, [])
            elif only is not None:
                complete(known, queue_statuses(self._status.count_queues(only), known))
            else:
                self._statuses.start(build(known, self._status.count_queues()))

        self.query_nodes(what, count, only)

    def capture_status(self, then: Callable[[Callable[[], NodeStatus]], None]) -> None:
        """Call `then` with a thread-safe function that builds this node's own status."""

        def complete(queues: list[CountedQueue]) -> None:
            then(self._status.capture_status(partial(queue_statuses, queues, None)))

        self._all_queues.request(complete)

    def query_nodes(
        self,
        what: str,
        then: Callable[[NodeReport], None],
        only: tuple[str, str] | None = None,
        having: str = "",
    ) -> None:
        """Query all nodes, and call `then` with the `NodeReport` merged from their replies.

        `only`, a (vhost, name), or `having` selects the queues that the peers need to count.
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
            peer.records.append(PeerRequest(number, what, only, having))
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

        if request.what not in WITH_QUEUES:
            send([])
        elif request.queue is not None:
            send(list(self._status.count_queues(request.queue, led_only=True)))
        else:
            self._led_queues_having.get(request.having, self._led_queues).request(send)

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

    def _start_listing(self, session: int, operation: Inspect) -> None:
        having = _queue_filters(operation).get("having", "")

        def count(known: NodeReport) -> None:
            listing = partial(self._list_queues, session, operation, known)
            if having:
                self._selections.start(listing(self._status.count_selected(having, known)))
            else:
                self._all_queues.request(lambda queues: self._responses.start(listing(queues)))

        self.query_nodes(operation.what, count, having=having)

    def _list_queues(
        self, session: int, operation: Inspect, known: NodeReport, queues: Iterable[CountedQueue]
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
        wanted = _queue_filters(operation)
        having = wanted.pop("having", None)
        for name, value in wanted.items():
            queues = [each for each in queues if getattr(each.record, name) == value]
        if self._access.is_restricted(session):
            queues = [each for each in queues if self._access.can_view(session, each.record.vhost)]
        plain = msgspec.to_builtins(
            [each for each in queue_statuses(queues, known) if each.may_have(having)]
        )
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
        """Return `status` without the virtual hosts and errors that the user may not see."""
        status = hide_error_messages(status, partial(self._access.sees_content, session))
        if not self._access.is_restricted(session):
            return status
        sees = self._access.can_view
        return msgspec.structs.replace(
            status,
            sessions=[each for each in status.sessions if sees(session, each.vhost)],
            paused_tasks=[each for each in status.paused_tasks if sees(session, each.vhost)],
        )


def _queue_filters(operation: Inspect) -> dict[str, Any]:
    return dict(operation.arguments or {}) if operation.what == "queues" else {}


def _queue_filter_fault(wanted: dict[str, Any]) -> str:
    if "having" in wanted and wanted["having"] not in CONTENTS:
        return f"argument 'having' must be one of {', '.join(CONTENTS)}"
    return filter_fault(QUEUE_FILTERS, wanted)
