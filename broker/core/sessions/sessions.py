"""The connections (links) and sessions of this node's clients.

A link is created when a client's login is accepted. It waits for a session, and then carries that
session until the connection is lost.

A session is hosted by the node to which its client is connected. When its link is lost, the grace
period starts. The client can then resume the session on any node. If it does not, an entry in the
metadata shard closes the session.

The registry in the metadata shard is the authoritative record of all sessions. A `LocalSession`
adds only node-local state, such as unsent responses and operations that are waiting for several
responses.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from broker.protocol import AnyAnswer, Confirmed, encode_answer, join_answers
from broker.wire.access import Role
from broker.wire.commands import SessionOpen, SessionResume
from broker.wire.plans import Caller, Place, Query, Saga, Send

ATTACHES_PER_SECOND = 8
"""Maximum number of `AttachSession` operations per second from one session to one shard.

A client sends this operation after a leader change, after reconnecting, and when it detects a gap
in its deliveries.
"""


ABANDONED_HELLO_MS = 5_000
"""Time after a resume within which an unused connection may close without indicating a crash.

During an outage, a client abandons many attempts, and the cluster may still grant one of them.
"""


@dataclass(slots=True)
class RunningSaga:
    """A saga (multistep operation) in progress, and the step that is awaiting a response."""

    saga: Saga
    step: Send


@dataclass(slots=True)
class PendingGather:
    """An operation that consists of several queries, with the responses received so far."""

    queries: list[Query]
    answers: dict[int, msgspec.Raw] = field(default_factory=dict)


@dataclass(slots=True)
class ClientLink:
    """A client's connection to this node, identified by its ZeroMQ identity."""

    number: int  #: unique since startup; identifies the link in metadata shard entries
    identity: bytes
    hello: SessionOpen | SessionResume | None  #: the pending session request, if any
    asked_ms: int
    user: str = ""  #: the user named by the client, which may differ from the session's
    logged_in: bool = False  #: authenticated with a valid user and password
    is_safe: bool = False  #: safe from eavesdropping: encrypted or local
    is_remote: bool = False  #: from another machine, or opened for an HTTP user who had to log in
    is_own: bool = False  #: opened by this node's HTTP server, which cannot fail over
    others: int = 0  #: operations with a lower sequence number may have been sent on earlier links
    is_silent: bool = False  #: this node is closing it because the client does not respond
    session: int = 0  #: 0 until the metadata shard has assigned a session
    unread: int = 0  #: bytes sent to the client since it last sent a frame
    nodes: list[str] = field(default_factory=list)
    """The node addresses last sent to the client; see `NodeAddresses`."""


@dataclass(slots=True)
class LocalSession:
    """A session hosted on this node, with its pending responses."""

    caller: Caller
    epoch: int
    since: int  #: epoch in which the link was attached; earlier responses are stale
    link: ClientLink | None  #: None while the client is disconnected
    lost_ms: int = 0  #: when the link was lost
    highest_seq: int = 0
    """The highest operation sequence number (seq) received on the current link.

    After reconnecting, a client resends all pending operations in order, so a response with a
    higher seq belongs to an operation that was sent to another node. Only that node has the list of
    responses that the operation needs. This node ignores the response, which is repeated after the
    retry.
    """
    others: int = 0  #: `ClientLink.others` of the session's link
    repeated: set[int] = field(default_factory=set)
    """Sequence numbers of the operations that the client has repeated on the current link."""
    rejected: dict[int, str] = field(default_factory=dict)
    """The error message of each operation that was rejected for lack of capacity, by seq.

    The client may retry an operation before it reads the rejection. The retry must be rejected too,
    because the client will assume that nothing was stored.
    """
    role: int = Role.ADMIN  #: the user's role in the session's virtual host
    closing: str = ""  #: the reason, if the session is being closed
    confirms: list[int] = field(default_factory=list)
    answers: list[bytes] = field(default_factory=list)
    missing: dict[int, set[Place]] = field(default_factory=dict)
    """The targets that have not yet confirmed a publish, by seq.

    Tracked only for publishes that have several targets or are retries.
    """
    sagas: dict[int, RunningSaga] = field(default_factory=dict)
    unwritten: tuple[int, Send] | None = None
    """The seq and command of a redundant declaration that was not written to the log.

    If a later operation changes the topology before the client has the response, the declaration is
    written first. Otherwise a retry of the declaration could undo that change.
    """
    info: dict[str, Any] = field(default_factory=dict)
    """The information that the client has reported with `Describe`."""
    gathered: dict[int, PendingGather] = field(default_factory=dict)
    uses: dict[int, int] = field(default_factory=dict)
    """Number of operations per shard since the last heartbeat; see `Affinity`."""
    attach_times_ms: dict[int, deque[int]] = field(default_factory=dict)
    """Times of the most recent `AttachSession` operations, by shard."""
    due: list[LocalSession] = field(default_factory=list, repr=False, compare=False)
    """The node-wide list of sessions with queued responses; see `LocalSessions.due`."""
    arrival: int = 0  #: see `Welcome.arrival`
    is_silent: bool = True
    """Whether the link was lost without any sign that the client's process has ended."""
    is_remote: bool = False  #: `ClientLink.is_remote` of its latest link

    def may_be_applied(self, seq: int) -> bool:
        """Return whether a shard may have received an earlier copy of operation `seq`."""
        return seq < self.others or seq in self.repeated

    def allow_attach(self, shard: int, now_ms: int) -> bool:
        """Record an `AttachSession` for a shard, or return False if it exceeds the rate limit."""
        times = self.attach_times_ms.setdefault(shard, deque(maxlen=ATTACHES_PER_SECOND))
        if len(times) == ATTACHES_PER_SECOND and now_ms - times[0] < 1000:
            return False
        times.append(now_ms)
        return True

    def respond(self, answer: AnyAnswer) -> None:
        """Queue a response for the next frame. Confirms are sent after all other responses."""
        if type(answer) is Confirmed:
            self.confirm(answer.seqs)
        else:
            self.respond_encoded((encode_answer(answer),))

    def respond_encoded(self, answers: Iterable[bytes]) -> None:
        """Queue already encoded responses for the next frame."""
        if not (self.answers or self.confirms):
            self.due.append(self)
        self.answers += answers

    def confirm(self, seqs: Iterable[int]) -> None:
        """Queue confirms for the next frame."""
        if not (self.answers or self.confirms):
            self.due.append(self)
        self.confirms += seqs

    def frame(self) -> bytes | None:
        """Remove the queued responses and return them as one frame.

        Return None if there are no responses or the client is disconnected.
        """
        answers, confirms = self.answers, self.confirms
        if not answers and not confirms:
            return None
        if confirms:
            answers.append(encode_answer(Confirmed(tuple(confirms))))
        self.answers, self.confirms = [], []
        return join_answers(answers) if self.link is not None else None

    def discard_below(self, floor: int) -> None:
        """Discard the state of the operations with a sequence number below `floor`.

        The client has already received their responses.
        """
        if self.missing or self.sagas or self.gathered:
            for table in (self.missing, self.sagas, self.gathered):
                for seq in [seq for seq in table if seq < floor]:
                    del table[seq]
        if self.unwritten is not None and self.unwritten[0] < floor:
            self.unwritten = None
        if self.rejected:
            self.rejected = {seq: why for seq, why in self.rejected.items() if seq >= floor}
        if self.repeated:
            self.repeated = {seq for seq in self.repeated if seq >= floor}


@dataclass(slots=True)
class LocalSessions:
    """All connections and sessions of this node's clients."""

    by_identity: dict[bytes, ClientLink] = field(default_factory=dict)
    by_number: dict[int, ClientLink] = field(default_factory=dict)
    by_session: dict[int, LocalSession] = field(default_factory=dict)
    due: list[LocalSession] = field(default_factory=list)
    """Sessions with queued responses, so that a loop iteration need not scan idle sessions."""
    unresponsive: dict[int, bool] = field(default_factory=dict)
    """The sessions whose longer grace period for silence this node is measuring, on any node.

    The value is true once the session's ordinary grace period has passed.
    """
    _links: int = 0

    def open_link(self, identity: bytes, now_ms: int) -> ClientLink:
        """Create a link, replacing any existing link with the same identity."""
        old = self.by_identity.get(identity)
        if old is not None:
            self.drop_link(old, now_ms)
        self._links += 1
        link = ClientLink(self._links, identity, None, now_ms)
        self.by_identity[identity] = self.by_number[link.number] = link
        return link

    def drop_link(self, link: ClientLink, now_ms: int) -> None:
        """Remove a lost link and start the grace period of its session."""
        self.by_identity.pop(link.identity, None)
        self.by_number.pop(link.number, None)
        local = self.by_session.get(link.session)
        if local is not None and local.link is link:
            is_unused = local.epoch > 1 and not local.highest_seq
            local.is_silent = link.is_silent or (
                is_unused and now_ms - local.lost_ms < ABANDONED_HELLO_MS
            )
            local.link = None
            local.lost_ms = now_ms
            local.highest_seq = 0
            local.answers.clear()
            local.confirms.clear()

    def is_away(self, session: int, now_ms: int) -> bool:
        """Return whether a session's client is disconnected, or may not have resumed fully yet."""
        local = self.by_session.get(session)
        if local is None or local.link is None:
            return True
        return local.epoch > 1 and now_ms - local.lost_ms < ABANDONED_HELLO_MS

    def broadcast(self, answer: bytes) -> None:
        """Queue an encoded notification for every client of this node."""
        for local in self.by_session.values():
            local.respond_encoded((answer,))

    def take_due(self) -> list[LocalSession]:
        """Return the sessions for which responses have been queued since the last call."""
        due = [each for each in self.due if self.by_session.get(each.caller.session) is each]
        self.due.clear()
        return due

    def drop_session(self, session: int) -> LocalSession | None:
        """Remove and return a session that has ended or moved to another node."""
        local = self.by_session.pop(session, None)
        if local is not None and local.link is not None:
            self.by_identity.pop(local.link.identity, None)
            self.by_number.pop(local.link.number, None)
        return local
