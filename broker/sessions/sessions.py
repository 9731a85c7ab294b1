"""The clients of this node: their connections (links), and their sessions.

The node of a session is the one that the session's client is connected to.

    link:     said Hello --> waiting for shard 0 --> in service (one session) --> lost
    session:  in service <--> link lost (grace runs) --> closed by an entry on shard 0
                    \\--> moved: the client resumed at another node

The registry on shard 0 is the record of all sessions. A `LocalSession` only adds what this node
owes the client: answers that are not sent yet, and operations that need several answers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from broker.protocol import AnyAnswer, Confirmed, encode_answer, join_answers
from broker.wire.access import Role
from broker.wire.commands import SessionOpen, SessionResume
from broker.wire.plans import Caller, Place, Query, Saga, Send

HELD_PER_SECOND = 8
"""How many `AttachSession` operations a session may send to one shard in a second. A client sends
one after each new leader, new link or gap."""


@dataclass(slots=True)
class Running:
    """A saga (an operation in several steps), and the step whose answer the saga waits for."""

    saga: Saga
    step: Send


@dataclass(slots=True)
class Gathered:
    """An operation that asks several questions, with the answers that have come, by part."""

    queries: list[Query]
    answers: dict[int, msgspec.Raw] = field(default_factory=dict)


@dataclass(slots=True)
class ClientLink:
    """A client's connection to this node, known by its ZeroMQ identity."""

    number: int  #: unique in this boot; entries on shard 0 name the link by this number
    identity: bytes
    hello: SessionOpen | SessionResume | None  #: request to shard 0 without an answer yet
    asked_ms: int
    user: str = ""  #: who the client says it is; its session may be of somebody else
    logged_in: bool = False  #: with a user and a password that are right
    is_safe: bool = False  #: nobody between the client and this node can read along
    is_own: bool = False  #: this node's HTTP server asks for its users, and can use no other node
    others: int = 0  #: other links may have sent operations below this seq
    session: int = 0  #: 0: shard 0 has not given the link a session yet
    unread: int = 0  #: bytes sent since the client's last frame
    nodes: list[str] = field(default_factory=list)
    """The nodes that the client was last told; see `NodeAddresses`."""


@dataclass(slots=True)
class LocalSession:
    """A session of this node, with the answers that this node owes the client."""

    caller: Caller
    epoch: int
    since: int  #: epoch in which the link began; answers to earlier epochs are late
    grace_ms: int
    link: ClientLink | None  #: None: the link was lost
    lost_ms: int = 0  #: when the link was lost
    asked: int = 0
    """The highest seq that the client has sent by this link. After a reconnection a client repeats
    all unanswered operations, in order. So an answer to a higher seq belongs to an operation that
    the client sent elsewhere. Only the node that took the operation there knows which answers the
    operation needs. This node ignores the answer, and the answer comes again."""
    others: int = 0  #: `ClientLink.others` of the session's link
    repeated: set[int] = field(default_factory=set)
    """Seqs that the client has sent by this link more than once."""
    rejected: dict[int, str] = field(default_factory=dict)
    """Why operations were rejected on this link before they reached a log. The client may repeat
    one before it has read the rejection, and that copy must not be stored."""
    role: int = Role.ADMIN  #: of the session's user in its virtual host
    closing: str = ""  #: why the session is to end, if that is decided
    confirms: list[int] = field(default_factory=list)
    answers: list[bytes] = field(default_factory=list)
    missing: dict[int, set[Place]] = field(default_factory=dict)
    """By seq: the places that have not confirmed a publish yet. Only publishes to several places
    and repeated publishes are listed."""
    sagas: dict[int, Running] = field(default_factory=dict)
    unwritten: tuple[int, Send] | None = None
    """The seq and the command of a declaration that changes nothing. It is written all the same if
    a later operation changes the topology before the client has the answer. Otherwise a repeated
    declaration could undo that change."""
    info: dict[str, Any] = field(default_factory=dict)
    """What the client has said about itself with `Describe`."""
    gathered: dict[int, Gathered] = field(default_factory=dict)
    uses: dict[int, int] = field(default_factory=dict)
    """Number of operations by shard since the last beat; see `Affinity`."""
    held_ms: dict[int, deque[int]] = field(default_factory=dict)
    """By shard: when the last `AttachSession` operations came."""
    due: list[LocalSession] = field(default_factory=list, repr=False, compare=False)
    """`LocalSessions.due` of this node."""

    def may_be_done(self, seq: int) -> bool:
        """Return whether shards may have done, and may answer, an earlier copy."""
        return seq < self.others or seq in self.repeated

    def may_hold(self, shard: int, now_ms: int) -> bool:
        """Return whether another `AttachSession` for this shard is within `HELD_PER_SECOND`."""
        times = self.held_ms.setdefault(shard, deque(maxlen=HELD_PER_SECOND))
        if len(times) == HELD_PER_SECOND and now_ms - times[0] < 1000:
            return False
        times.append(now_ms)
        return True

    def say(self, answer: AnyAnswer) -> None:
        """Send an answer with this turn's frame. Confirms come after all other answers."""
        if isinstance(answer, Confirmed):
            self.confirm(answer.seqs)
        else:
            self.pass_on((encode_answer(answer),))

    def pass_on(self, answers: Iterable[bytes]) -> None:
        """Send encoded answers with this turn's frame."""
        if not (self.answers or self.confirms):
            self.due.append(self)
        self.answers += answers

    def confirm(self, seqs: Iterable[int]) -> None:
        """Confirm operations with this turn's frame."""
        if not (self.answers or self.confirms):
            self.due.append(self)
        self.confirms += seqs

    def frame(self) -> bytes | None:
        """Return all answers of this turn in one frame. None: there is no answer, or no link."""
        answers, confirms = self.answers, self.confirms
        if not answers and not confirms:
            return None
        if confirms:
            answers.append(encode_answer(Confirmed(tuple(confirms))))
        self.answers, self.confirms = [], []
        return join_answers(answers) if self.link is not None else None

    def retire(self, floor: int) -> None:
        """Forget operations below the floor, because the client has their answers."""
        for table in (self.missing, self.sagas, self.gathered):
            if table:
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
    """All links of this node, and all sessions of this node."""

    by_identity: dict[bytes, ClientLink] = field(default_factory=dict)
    by_number: dict[int, ClientLink] = field(default_factory=dict)
    by_session: dict[int, LocalSession] = field(default_factory=dict)
    due: list[LocalSession] = field(default_factory=list)
    """Sessions with answers or confirms to send. Those without any need no look in each turn."""
    _links: int = 0

    def open_link(self, identity: bytes, now_ms: int) -> ClientLink:
        """Create a link, and forget an old link with the same identity."""
        old = self.by_identity.get(identity)
        if old is not None:
            self.drop_link(old, now_ms)
        self._links += 1
        link = ClientLink(self._links, identity, None, now_ms)
        self.by_identity[identity] = self.by_number[link.number] = link
        return link

    def drop_link(self, link: ClientLink, now_ms: int) -> None:
        """Forget a lost link. The grace period of the link's session begins."""
        self.by_identity.pop(link.identity, None)
        self.by_number.pop(link.number, None)
        local = self.by_session.get(link.session)
        if local is not None and local.link is link:
            local.link = None
            local.lost_ms = now_ms
            local.asked = 0
            local.answers.clear()
            local.confirms.clear()

    def tell_all(self, answer: bytes) -> None:
        """Give an encoded answer to every client of this node."""
        for local in self.by_session.values():
            local.pass_on((answer,))

    def take_due(self) -> list[LocalSession]:
        """Return the sessions that have had something to say since the last call."""
        if not self.due:
            return []
        due = [each for each in self.due if self.by_session.get(each.caller.session) is each]
        self.due.clear()
        return due

    def drop_session(self, session: int) -> LocalSession | None:
        """Forget a session that has ended or has moved to another node."""
        local = self.by_session.pop(session, None)
        if local is not None and local.link is not None:
            self.by_identity.pop(local.link.identity, None)
            self.by_number.pop(local.link.number, None)
        return local
