"""The session handshake: handling `Hello`, and opening, moving and ending local sessions.

When a client sends `Hello`, the node authenticates it (see `logins.py`) and requests a session from
the metadata shard, retrying if necessary. If the session is assigned to this node, the client
receives `Welcome`. If the request is rejected or times out, the connection is dropped.

The node then hosts the session until it ends or the client resumes it on another node.
"""

import math
from dataclasses import dataclass
from hmac import compare_digest
from typing import Any

from msgspec.structs import replace

from broker.config import join_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.versions import outdated_client_error
from broker.core.metadata.sessions import SessionRecord
from broker.core.sessions.audit_log import AuditLog
from broker.core.sessions.logins import (
    NO_PASSWORD,
    OWN_KEY,
    TLS_REQUIRED,
    Authenticator,
    ClientAuth,
    Origin,
    bad_credentials_message,
    no_role_message,
)
from broker.core.sessions.node_addresses import NodeAddresses
from broker.core.sessions.roles import AccessRules
from broker.core.sessions.session_limit import too_many_sessions
from broker.core.sessions.sessions import ClientLink, LocalSession, LocalSessions
from broker.core.sessions.topology_reads import TopologyReads
from broker.errors import Code
from broker.protocol import VERSION, Beat, Denied, Hello, Welcome, encode_answer, join_answers
from broker.wire import effects as fx
from broker.wire.access import NODE, Role
from broker.wire.base import convert_struct
from broker.wire.commands import (
    SessionDown,
    SessionOpen,
    SessionResume,
    encode,
)
from broker.wire.features import NEWEST
from broker.wire.metadata import SILENCE_GRACE
from broker.wire.plans import TOPOLOGY, Caller

SEQ_MAX = 1 << 63
ANY_HOST = "0.0.0.0"
"""Placeholder host, which the CLI replaces with the host it used to reach the node."""
CLIENT_BYTES_MAX = 4096
"""Maximum size of a client's self-description, which every node stores with the session."""
TOKEN_BYTES = range(16, 65)
"""Allowed length of a session token.

Shorter tokens could collide between clients, and every node stores the token for the life of the
session.
"""
RETRY_MS = 1000
"""Interval before a session request is resent to the same metadata shard leader.

The leader applies and responds to every copy of a resume request, so retrying sooner would add load
just when it is overloaded.
"""
SLOW_WRITE_US = 500_000
"""Write latency at which a client might give up on a node before its session is opened."""


@dataclass(slots=True)
class _PendingHandshake:
    """A connection that is waiting for the metadata shard to grant its session."""

    link: ClientLink
    term: int = 0  #: leader term of the last request; 0 if this node was not serving
    sent_ms: int = 0


class Handshakes:
    """Keeps this node's connections and sessions consistent with the session registry."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        reads: TopologyReads,
        auth: ClientAuth,
        audit: AuditLog,
        access: AccessRules,
    ) -> None:
        self.denied: list[tuple[bytes, bytes]] = []
        """Outgoing (identity, frame) pairs for clients that have no session on this node."""
        self._cluster, self._sessions, self._access = cluster, sessions, access
        self._pending: dict[
            int, _PendingHandshake
        ] = {}  #: by link number; the link may have been lost
        self._has_welcomed = False  #: whether a `Welcome` was sent since the last heartbeat
        self.addresses = NodeAddresses(cluster)
        self.logins = Authenticator(
            cluster, reads, auth, self._request_session, self.deny, audit.record_rejected_login
        )

    def on_hello(self, identity: bytes, hello: Hello) -> None:
        """Handle a client's `Hello` by starting to open or resume its session."""
        refusal = self._validate_hello(hello)
        if refusal is not None:
            self.deny(identity, *refusal)
        else:
            self.logins.authenticate_client(
                identity, replace(hello, client=_truncate_properties(hello.client))
            )

    def _request_session(
        self, identity: bytes, hello: Hello, origin: Origin, logged_in: bool
    ) -> None:
        """Request a session from the metadata shard after a client's login was accepted."""
        record = self._cluster.registry.get(hello.session)
        is_own = logged_in and OWN_KEY in hello.credentials
        is_remote = hello.user != NODE if is_own else origin.is_remote
        needs_login = self.logins.is_required(is_remote=is_remote)
        if needs_login and record is not None and record.user != hello.user:
            # A restored or new cluster may have given the session's ID to another client.
            is_same = compare_digest(record.token, hello.token)
            code = Code.ACCESS_REFUSED if is_same else Code.SESSION_EXPIRED
            self.deny(identity, code, _wrong_user_message(hello.user))
            return
        if needs_login and record is None and (why := too_many_sessions(self._cluster, hello.user)):
            self.deny(identity, Code.RESOURCE_EXHAUSTED, why)
            return
        link = self._sessions.open_link(identity, self._cluster.now_ms)
        link.user, link.logged_in, link.is_safe = hello.user, logged_in, origin.is_safe
        link.is_own, link.is_remote = is_own, is_remote
        link.hello = self._build_request(link, hello)
        if hello.session:
            link.others = hello.seq or SEQ_MAX
        self._pending[link.number] = asked = _PendingHandshake(link)
        self._send_request(asked)

    def _send_request(self, asked: _PendingHandshake) -> None:
        cluster = self._cluster
        assert asked.link.hello is not None
        asked.term = cluster.leaders.term_of(TOPOLOGY) if cluster.serving() else 0
        asked.sent_ms = cluster.now_ms
        cluster.submit(TOPOLOGY, encode(asked.link.hello))

    def waiting(self) -> int:
        """Return the number of clients waiting here for a TLS handshake or for a session."""
        return self.logins.auth.handshakes_waiting() + len(self._pending)

    def _prune_pending(self) -> list[_PendingHandshake]:
        """Return the connections that are waiting for a session, and discard lost ones."""
        links = self._sessions.by_number
        self._pending = {number: each for number, each in self._pending.items() if number in links}
        return list(self._pending.values())

    def deny(self, identity: bytes, code: int, text: str) -> None:
        """Send a client a `Denied` response, meaning that it has no session on this node."""
        if code != Code.SESSION_EXPIRED:  # also the normal response to a Goodbye
            self._cluster.counters.refused += 1
        cluster = self._cluster
        cluster.detail(f"denied a session: {text}")
        denied = Denied(code, text, self._http_address(), cluster.boot)
        self.denied.append((identity, join_answers([encode_answer(denied)])))

    def _http_address(self) -> str:
        """Return the HTTP address, for CLI commands that were given only the client port.

        With security enabled, the node's own host is not revealed to clients that reached it at
        another address.
        """
        config = self._cluster.config
        if self.logins.is_required(is_remote=True) and config.http_host == config.host:
            return join_address(ANY_HOST, config.http_port)
        return config.http_address

    def retry_requests(self) -> None:
        """Resend pending session requests after a leader change or a timeout.

        A node that has no contact with the leader does not resend them. Its messages may still
        reach other nodes, which would move a session here long after the client has failed over.
        """
        cluster = self._cluster
        now_ms, term = cluster.now_ms, cluster.leaders.term_of(TOPOLOGY)
        for asked in self._prune_pending():
            if now_ms - asked.link.asked_ms > cluster.config.hello_ms_max:
                self._sessions.drop_link(asked.link, now_ms)
            elif not cluster.serving():
                asked.term = 0
            elif asked.term != term or now_ms - asked.sent_ms >= RETRY_MS:
                self._send_request(asked)

    def send_beat_to_waiting(self, beat: Beat) -> None:
        """Send a heartbeat to the clients that are still waiting for a session.

        A heartbeat from a serving node stops the client from failing over, so it is sent only while
        other sessions are being opened or the disks are slow. In those cases the client will be
        served eventually, whereas on another node it would have to start over.
        """
        has_welcomed, self._has_welcomed = self._has_welcomed, False
        if not self._pending:
            return
        why = beat.why or self._why_slow()
        if has_welcomed or why:
            frame = join_answers([encode_answer(replace(beat, why=why))])
            self.denied += [(asked.link.identity, frame) for asked in self._prune_pending()]

    def _why_slow(self) -> str:
        """Return a message that explains the delay if most nodes have slow disks, otherwise "".

        A disk that is slow only on this node does not count.
        """
        cluster = self._cluster
        write_us = cluster.majority_write_us(cluster.shard_zero.raft)
        if not SLOW_WRITE_US <= write_us < math.inf or cluster.disk_speed.write_us > 2 * write_us:
            return ""
        return f"disk writes are taking {write_us / 1_000_000:.1f} s"

    def send_to_pending_logins(self, answer: bytes) -> None:
        """Send an encoded response to all clients whose login is still pending."""
        frame = join_answers([answer])
        self.denied += [(identity, frame) for identity in self.logins.pending_identities()]

    def on_session_refused(self, refused: fx.SessionRefused) -> None:
        """Notify a client that the metadata shard has rejected its session request."""
        link = self._sessions.by_number.get(refused.link)
        node, boot = self._cluster.node, self._cluster.boot
        if refused.node == node and refused.boot == boot and link is not None:
            self.deny(link.identity, refused.code, refused.text)
            self._sessions.drop_link(link, self._cluster.now_ms)

    def on_session_moved(self, moved: fx.SessionMoved) -> None:
        """Handle the assignment of a session to this node or to another one."""
        session = moved.session
        if moved.node != self._cluster.node or moved.boot != self._cluster.boot:
            if self._sessions.drop_session(session) is not None:
                self._cluster.memory.submit(SessionDown(session, moved=True))
            return
        record = self._cluster.registry.get(session)
        if record is None:
            return  # the same entry also ended the session
        link = self._sessions.by_number.get(moved.link)
        local = self._attach_session(record, moved, link)
        # Security may have been enabled since this client's login was accepted.
        if link is not None and not self._close_if_denied(local):
            told = " ".join(text for name, text in record.client.items() if name != SILENCE_GRACE)
            self._cluster.detail(f"session {session} of user {record.user!r} connected: {told}")
            self._welcome(local, link, record, moved)

    def access_changed(self) -> None:
        """Refresh the roles of all local sessions, and close those that have lost access."""
        for local in list(self._sessions.by_session.values()):
            before = local.role
            self._update_role(local)
            if not self._close_if_denied(local) and local.role < Role.APP <= before:
                # The session may have consumers, which would keep receiving messages that the
                # client is no longer allowed to acknowledge.
                local.closing = "its user may only look at the virtual host from now on"

    def _close_if_denied(self, local: LocalSession) -> bool:
        """Close a session that fails the access rules, and return whether it was closed."""
        why = self.denial_reason(local)
        if local.link is None or not why:
            return False
        self.deny(local.link.identity, Code.ACCESS_REFUSED, why)
        self._sessions.drop_link(local.link, self._cluster.now_ms)
        local.closing = "its client may not use the cluster any more"
        return True

    def denial_reason(self, local: LocalSession, *, on: bool = False) -> str:
        """Return the reason a session must be disconnected, or "" if it may continue.

        With `on`, evaluate the session as if security were already enabled.
        """
        link, access = local.link, self._cluster.access
        is_restricted = self._access.is_restricted(local.caller.session)
        if link is None or not (on or is_restricted):
            return ""
        if not (link.is_own or link.is_safe):
            return TLS_REQUIRED
        if not link.logged_in:
            return NO_PASSWORD
        if link.user != self._user_of(local):
            return _wrong_user_message(link.user)
        if is_restricted and local.role == Role.NOBODY:
            user = self._user_of(local)
            has_gone = access.get(user) is None
            return (
                bad_credentials_message(user)
                if has_gone
                else no_role_message(user, local.caller.vhost)
            )
        return ""

    def _update_role(self, local: LocalSession) -> None:
        local.role = self._access.role(local.caller.session, local.caller.vhost)
        sees_content = self._access.sees_content(local.caller.session, local.caller.vhost)
        local.caller = replace(local.caller, sees_content=sees_content)

    def _user_of(self, local: LocalSession) -> str:
        record = self._cluster.registry.get(local.caller.session)
        return record.user if record is not None else ""

    def on_session_ended(self, session: int, reason: str) -> None:
        """Remove a session that has ended, and notify its client."""
        local = self._sessions.drop_session(session)
        if local is not None:
            self._cluster.detail(f"session {session} has ended: {reason}")
            self._cluster.memory.submit(SessionDown(session))
            if not local.closing:
                self._cluster.counters.sessions_expired += 1
            if local.link is not None:
                text = f"the session ended: {reason}"
                self.deny(local.link.identity, Code.SESSION_EXPIRED, text)
        elif session in self._cluster.memory.machine.sessions:
            self._cluster.memory.submit(SessionDown(session))

    def reconcile_sessions(self) -> None:
        """Reconcile local sessions with the registry after it was restored from a snapshot.

        No events were emitted for the skipped entries. Connections that are still waiting for a
        session need no handling, because their requests are retried.
        """
        for session, local in list(self._sessions.by_session.items()):
            record = self._cluster.registry.get(session)
            if record is None:
                self.on_session_ended(session, "it ended while this node was catching up")
            elif (record.node, record.boot) != (self._cluster.node, self._cluster.boot):
                self._sessions.drop_session(session)
                self._cluster.memory.submit(SessionDown(session, moved=True))
            else:
                local.epoch = record.epoch

    def _validate_hello(self, hello: Hello) -> tuple[int, str] | None:
        """Validate a `Hello` locally. Return an error (code, message), or None if it is valid."""
        config = self._cluster.config
        if hello.version != VERSION:
            text = f"protocol version {hello.version} is not supported; this node supports"
            return Code.NOT_ALLOWED, f"{text} {VERSION}"
        if text := outdated_client_error(hello.client):
            return Code.NOT_ALLOWED, text
        limit = config.name_bytes_max
        if len(hello.vhost.encode()) > limit or len(hello.user.encode()) > limit:
            text = f"vhost or user is longer than {limit} bytes (name_bytes_max)"
            return Code.INVALID_ARGUMENT, text
        if len(hello.token) not in TOKEN_BYTES:
            text = f"the token must be 16 to 64 bytes long, not {len(hello.token)}"
            return Code.INVALID_ARGUMENT, text
        return None

    def _build_request(self, link: ClientLink, hello: Hello) -> SessionOpen | SessionResume:
        cluster = self._cluster
        here: dict[str, Any] = {"node": cluster.node, "boot": cluster.boot, "link": link.number}
        if hello.session:
            return convert_struct(SessionResume, hello, **here)
        wished = max(hello.grace_ms, 0) or cluster.config.grace_ms
        grace_ms = min(wished, cluster.config.grace_ms_max)
        return convert_struct(SessionOpen, hello, **here, grace_ms=grace_ms)

    def _attach_session(
        self, record: SessionRecord, moved: fx.SessionMoved, link: ClientLink | None
    ) -> LocalSession:
        """Create or update a session's `LocalSession` and attach it to `link`."""
        now_ms = self._cluster.now_ms
        local = self._sessions.by_session.get(moved.session)
        if local is None:
            caller = Caller(moved.session, record.vhost, 0, self._cluster.node)
            epoch, due = moved.epoch, self._sessions.due
            local = LocalSession(caller, epoch, epoch, None, now_ms, due=due, arrival=epoch)
            self._sessions.by_session[moved.session] = local
        elif local.link is not link:
            local.since = moved.epoch
            local.rejected.clear()  # on the same link, the client would still read the rejections
            if local.link is not None:
                self._sessions.drop_link(local.link, now_ms)
        local.epoch = moved.epoch
        local.link, local.is_silent = link, True
        if link is not None:
            link.session, local.others = moved.session, link.others
            local.is_remote = link.is_remote
        local.lost_ms = now_ms
        self._update_role(local)
        return local

    def _welcome(
        self, local: LocalSession, link: ClientLink, record: SessionRecord, moved: fx.SessionMoved
    ) -> None:
        cluster = self._cluster
        if link.hello is None:
            pass  # a retried request, which has already been counted
        elif moved.epoch == 1:
            cluster.counters.sessions_opened += 1
        else:
            cluster.counters.sessions_resumed += 1
        link.hello, self._has_welcomed = None, True
        self._pending.pop(link.number, None)
        link.nodes = []  # the client relies on the node list in the latest `Welcome`
        nodes = self.addresses.take_update(link, self.addresses.current())
        welcome = convert_struct(
            Welcome,
            moved,
            cluster.config,
            grace_ms=record.grace_ms,
            nodes=nodes,
            feature=NEWEST,
            arrival=local.arrival,
            enabled=cluster.shard_zero.machine.features,
            cluster=cluster.id.hex(),
        )
        local.respond(welcome)


def _wrong_user_message(user: str) -> str:
    return f"the session does not belong to user '{user}'"


def _truncate_properties(client: dict[str, str]) -> dict[str, str]:
    """Truncate client properties to `CLIENT_BYTES_MAX` in total, dropping any that don't fit."""
    left, short = CLIENT_BYTES_MAX, {}
    for name, value in client.items():
        left -= len(name.encode())
        if left < 0:
            break
        value = value.encode()[:left].decode(errors="ignore")
        left -= len(value.encode())
        short[name] = value
    return short
