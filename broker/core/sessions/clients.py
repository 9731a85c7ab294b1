"""The client-facing side of a node: incoming frames, sessions and outgoing responses."""

from collections.abc import Callable, Iterable
from typing import Any

from broker import protocol as p
from broker.core.cluster.clock import AwakeClock
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.affinity import Affinity
from broker.core.sessions.audit_log import AUDITED, AUDITED_KEYS, AuditLog
from broker.core.sessions.combined_status import NodeReport
from broker.core.sessions.effects import EffectExecutor
from broker.core.sessions.expiry import SessionExpiry
from broker.core.sessions.first_admin import FirstAdmin
from broker.core.sessions.grace_clock import GraceClock
from broker.core.sessions.handshake import Handshakes
from broker.core.sessions.heartbeats import Heartbeats
from broker.core.sessions.inspector import Inspector
from broker.core.sessions.logins import ClientAuth
from broker.core.sessions.lost_clients_log import LostClients
from broker.core.sessions.node_status import StatusReporter
from broker.core.sessions.notices import SessionNotifier
from broker.core.sessions.operations import Operations
from broker.core.sessions.queries import QueryDispatcher
from broker.core.sessions.responses import ShardResponses
from broker.core.sessions.roles import MINIMUM_ROLE, AccessRules, permission_error_message
from broker.core.sessions.router import Router
from broker.core.sessions.service import Host, Service, Services
from broker.core.sessions.sessions import LocalSession, LocalSessions
from broker.core.sessions.topology_reads import TopologyReads
from broker.errors import Code
from broker.wire.access import Role
from broker.wire.plans import Caller


class Clients:
    """Creates and wires together the components that serve a node's clients."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        services: Iterable[Callable[[Host], Service]],
        auth: ClientAuth,
    ) -> None:
        """Create the components. `services` are the service classes to instantiate."""
        self.sessions, self._cluster = sessions, cluster
        relay, self.reads = SessionNotifier(cluster, sessions), TopologyReads(cluster.shard_zero)
        self.awake_clock = AwakeClock(cluster)
        host = Host(cluster, sessions, relay, self.reads, self.awake_clock, self._ask_nodes)
        self.services = used = Services(service(host) for service in services)
        self.questions = QueryDispatcher(cluster, sessions)
        for service in used.all:
            service.register(self.questions)
        access = AccessRules(cluster, sessions, auth)
        self.first_admin = FirstAdmin(cluster, auth, self.reads)
        self.audit = AuditLog(cluster, sessions, auth)
        self.handshake = Handshakes(cluster, sessions, self.reads, auth, self.audit, access)
        self.status = StatusReporter(cluster, sessions, used, self.handshake)
        self.inspector = Inspector(cluster, sessions, self.status, access)
        router = Router(cluster, access, sessions, used)
        self.operations = Operations(
            cluster, sessions, router, self.inspector, self.questions, self.reads, used, access
        )
        self.effects = EffectExecutor(cluster, sessions, self.operations, relay, used)
        self.answers = ShardResponses(cluster, sessions, self.operations)
        self._grace_clock = GraceClock(cluster, self.handshake.waiting)
        self.expiry = SessionExpiry(
            cluster, sessions, LostClients(cluster, used.in_flight_counts), self._grace_clock
        )
        self.affinity = Affinity(cluster, used)
        self.heartbeats = Heartbeats(cluster, sessions, self.handshake, self.affinity)

    def _ask_nodes(self, what: str, then: Callable[[NodeReport], None]) -> None:
        self.inspector.query_nodes(what, then)

    def handle_frame(self, identity: bytes, frame: bytes) -> None:
        """Process a frame from a client. An invalid frame affects only that client."""
        self._cluster.counters.client_frames += 1
        try:
            opened = p.decode_operations(frame)
        except p.ProtocolError as error:
            self._reject_malformed_frame(identity, error)
            return
        link = self.sessions.by_identity.get(identity)
        if link is not None:
            link.unread = 0
        operation: Any
        for operation in opened.operations:
            kind = type(operation)  # `isinstance` is slow for structs of another type
            if kind is p.Hello:
                self.handshake.on_hello(identity, operation)
                link = self.sessions.by_identity.get(identity)
                continue
            local = self.sessions.by_session.get(link.session) if link is not None else None
            if link is None or local is None or local.link is not link:
                if link is None or link.hello is None:
                    text = "a new connection must begin with Hello"
                    self.handshake.deny(identity, Code.COMMAND_INVALID, text)
                return
            if opened.floor > local.caller.floor:
                caller = local.caller
                local.caller = Caller(
                    caller.session, caller.vhost, opened.floor, caller.node, caller.sees_content
                )
                local.discard_below(opened.floor)
            if kind is not p.Goodbye:
                seq = operation.seq
                if seq > local.highest_seq:
                    local.highest_seq = seq
                else:
                    local.repeated.add(seq)
            if (
                kind in AUDITED
                or (kind is p.PutCached and operation.purpose)
                or (kind is p.PutResult and operation.key.startswith(AUDITED_KEYS))
            ):
                self.audit.track_operation(local, operation)
            if local.role < MINIMUM_ROLE[kind]:
                self._refuse(local, operation)
                continue
            self.operations.operate(local, operation)

    def _refuse(self, local: LocalSession, operation: Any) -> None:
        """Reject an operation that the role of the session's user does not permit."""
        record = self._cluster.registry.get(local.caller.session)
        user = record.user if record is not None else ""
        text = permission_error_message(operation, user, Role(local.role), local.caller.vhost)
        self._cluster.counters.refused += 1
        self.audit.record_permission_error(local, user, operation, text)
        local.respond(p.RefusedAnswer(operation.seq, Code.ACCESS_REFUSED, text))

    def serves(self, identity: bytes) -> bool:
        """Return whether the connection with this identity has a session on this node."""
        link = self.sessions.by_identity.get(identity)
        return link is not None and link.session != 0

    def on_connection_lost(self, identity: bytes) -> None:
        """Drop the connection of a client that the transport can no longer reach."""
        link = self.sessions.by_identity.get(identity)
        if link is not None:
            self.sessions.drop_link(link, self._cluster.now_ms)
            self.expiry.on_connection_lost(link.session)

    def frames(self) -> list[tuple[bytes, bytes]]:
        """Return an (identity, frame) pair for each client that has pending responses."""
        frames, self.handshake.denied = self.handshake.denied, []
        if not self.sessions.due:
            return frames
        cluster, is_audited = self._cluster, bool(self.audit.waiting)
        for local in self.sessions.take_due():
            link, frame = local.link, local.frame()
            if frame is None or link is None:
                continue
            if is_audited:
                self.audit.record_outcomes(local, frame)
            # ZeroMQ limits only the number of frames queued for a client that is not reading, so
            # limit their total size here.
            link.unread += len(frame)
            if link.unread > cluster.config.unread_bytes_max:
                cluster.log(
                    f"closing the connection of session {link.session}: the client is not reading "
                    "its messages"
                )
                link.is_silent = True
                self.sessions.drop_link(link, cluster.now_ms)
            else:
                frames.append((link.identity, frame))
        return frames

    def _reject_malformed_frame(self, identity: bytes, error: p.ProtocolError) -> None:
        self._cluster.report_malformed(f"dropped a malformed frame from a client: {error}")
        answer = p.RefusedAnswer(0, Code.MALFORMED_FRAME, f"malformed frame: {error}")
        self.handshake.denied.append((identity, p.join_answers([p.encode_answer(answer)])))

    # --- time -----------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the timers of the session components and the services."""
        self.handshake.logins.tick()
        self._grace_clock.tick()
        self.heartbeats.tick()
        self.awake_clock.tick()  # leases and cache ownership expire by this clock
        for tick in self.services.tick:
            tick()

    def retry_requests(self) -> None:
        """Resend the session requests and operations that are still waiting for a response."""
        self.handshake.retry_requests()
        self.operations.retry_requests()  # also retries the topology reads that logins wait for

    def run_maintenance(self) -> None:
        """Run session maintenance, such as expiry and cleanup. Called once a second."""
        self.first_admin.run()
        self.audit.record_abandoned()
        self.expiry.remove_closed_sessions()
        self.expiry.run()  # before the services, which act on unresponsive sessions
        for look_after in self.services.run_maintenance:
            look_after()
        self._cluster.memory.sweep()
        self.inspector.expire()
