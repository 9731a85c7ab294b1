"""The protocol of a client's session, without sockets and threads.

`SessionCore` opens and resumes the session on each new link. Each service of the client (queues,
locks, caches, results) has a `Part` in it, which sends operations and handles the answers.

    link up ----> hello() --Welcome--> in service --link_lost()--> waiting for the next link
                     \\--Denied (fatal)--> error                     (hello() resumes)

    the application's calls --> Part --Sender--> take() --> on the wire
                                  ^                            |
                                  +-------- receive() <--------+   finish_turn() closes a turn

One thread (or a simulation) makes all calls. Times are in ms of any clock that does not go back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias, TypeVar, cast, get_args

from msgspec.structs import replace

from broker.client.session.calls import Barrier, Call, PublishGroup
from broker.client.session.sender import Build, Sender
from broker.errors import Code, RaftMQError, SessionExpired, refusal
from broker.protocol import (
    AnyAnswer,
    AnyOperation,
    Beat,
    Confirmed,
    Denied,
    Goodbye,
    Hello,
    RefusedAnswer,
    Replied,
    Resync,
    Welcome,
)
from broker.wire.features import Feature
from broker.wire.keys import HoldKey, ListKeys, SetKey
from broker.wire.tasks import RecordRun, TaskOperation

_OTHER_LINK = (Code.COMMAND_INVALID, Code.INTERNAL_ERROR, Code.MALFORMED_FRAME)
"""A `Denied` with one of these codes concerns only the link; the session may go on elsewhere."""

_NEEDED: Final[Mapping[type, int]] = {
    **dict.fromkeys(get_args(TaskOperation), Feature.TASK_RECORDS),
    **dict.fromkeys((ListKeys, SetKey, HoldKey), Feature.KEYS),
    RecordRun: Feature.RECORDED_RUNS,
}
"""The feature that a node must have to decode an operation."""
_NEWEST_NEEDED: Final = max(_NEEDED.values())

Takers: TypeAlias = "Mapping[type[Any], Callable[[Any], None]]"
SomePart = TypeVar("SomePart", bound="Part")


class Part:
    """The part of one service in a session: it sends operations and handles the answers.

    All methods here do nothing, so a service overrides only those that it needs. The session's
    thread calls the methods unless their description says otherwise.
    """

    def takers(self) -> Takers:
        """The handlers for messages that the broker sends unasked, by the type of the message."""
        return {}

    def calls(self) -> Iterable[Call]:
        """The application's calls that fail if the session ends, except those of the `Sender`."""
        return ()

    def is_bound(self) -> bool:
        """Whether the application uses something that no other session can go on with."""
        return False

    def before_request(self) -> None:
        """The application is about to send a request: first send what is still kept back."""

    def finish_turn(self, in_service: bool) -> None:
        """All calls and answers of this turn are handled. in_service: operations can be sent."""

    def announce(self) -> None:
        """The operations of this turn are sent: wake the callers that wait for new events."""

    def due_ms(self, in_service: bool) -> int | None:
        """When `finish_turn` must run even if no call or answer comes; by the clock for leases."""
        return None

    # --- the link -------------------------------------------------------------------------

    def welcomed(self, welcome: Welcome) -> None:
        """A node serves the session from now on."""

    def resumed(self, *, moved: bool) -> None:
        """The session has a new link, so messages on their way may be lost.

        moved: the node is another one, or has restarted.
        """

    def resynced(self, shard: int, term: int) -> None:
        """Messages from this shard may be lost; perhaps it has a new leader, with this term."""

    # --- ends -----------------------------------------------------------------------------

    def close(self) -> None:
        """The client is about to end the session. Operations sent now still get answers."""

    def fail(self, error: RaftMQError) -> None:
        """The session is over."""

    def ended(self) -> None:
        """The session's thread ends: wake all callers that wait."""

    def forked(self, error: RaftMQError) -> None:
        """This process is a forked child, and the session belongs to its parent."""


class SessionCore:
    """The state of one session: its link, its unanswered operations and the services' parts."""

    def __init__(self, sender: Sender, parts: Iterable[Part], hello: Hello) -> None:
        """parts: the parts of all services; they send their operations through `sender`.

        hello: opens the session. Its `token` is a random secret, with which the client resumes the
        session on a new link.
        """
        self.session = 0
        self.node = ""
        self.boot = 0
        self.nodes: list[str] = []  #: host:port of all nodes, as the session's node last said
        self.body_bytes_max: int | None = None
        self.header_bytes_max: int | None = None
        self.feature: int | None = None
        """The newest `Feature` of the node. An operation that it does not know ends the session."""
        self.in_service = False  #: the node has accepted the session on this link
        #: the node's refusal, if it refused this link: try another node
        self.denied: Denied | None = None
        self.serving = True  #: the node can serve, according to its last heartbeat
        self.nearer = ""  #: host:port of the node that leads most shards this session uses
        self.why = ""  #: why no node serves the session, as the last node said; "": a node does
        self.error: RaftMQError | None = None  #: why the session ended; None: it has not
        self.sender = sender
        self.publish = sender.publish
        self.withdraw = sender.withdraw
        self.parts = tuple(parts)
        self._hello = hello  #: the last one
        self._repeat_all = False
        self._terms: dict[int, int] = {}  #: shard -> newest term in a `Resync`
        self._by_type = {type(part): part for part in self.parts}
        self._takers: dict[type[Any], Callable[[Any], None]] = {
            Confirmed: self._confirmed,
            Replied: self._replied,
            RefusedAnswer: self._refused,
            Resync: self._resynced,
            Beat: self._beat,
            Welcome: self._welcomed,
            Denied: self._denied,
        }
        for part in self.parts:
            self._takers.update(part.takers())
        # Each turn calls these methods, so the lists have only the parts that override them.
        self._before_request = self._own("before_request")
        self._finish_turn = self._own("finish_turn")
        self._announce = self._own("announce")
        self._due_ms = self._own("due_ms")

    def _own(self, method: str) -> list[Callable[..., Any]]:
        """This method of each part that overrides it."""
        empty = getattr(Part, method)
        return [
            getattr(part, method) for part in self.parts if getattr(type(part), method) is not empty
        ]

    @property
    def is_bound(self) -> bool:
        """Whether the application uses something that no other session can go on with."""
        return any(part.is_bound() for part in self.parts)

    def part(self, kind: type[SomePart]) -> SomePart:
        """The part of this type."""
        return cast("SomePart", self._by_type[kind])

    # --- the link -------------------------------------------------------------------------

    def hello(self) -> Hello:
        """The first operation on a new link; the client sends no other before the `Welcome`."""
        self.denied = None
        self._hello = replace(self._hello, seq=self.sender.seq, turn=self._hello.turn + 1)
        return self._hello

    def log_in_as(self, user: str, credentials: dict[str, bytes]) -> None:
        """Say this user and these credentials from the next `hello` on."""
        self._hello = replace(self._hello, user=user, credentials=credentials)

    def link_lost(self) -> None:
        """The link is lost. The session sends nothing until the next link is in service."""
        self.in_service = False
        self.serving = True
        self.nearer = ""
        self.denied = None

    def goodbye(self) -> Goodbye:
        """The last operation on the link. Send it once all operations are answered, or at once."""
        return Goodbye()

    # --- calls of the application ---------------------------------------------------------

    def request(self, call: Call, build: Build) -> None:
        """Send an operation that has one answer, and settle the call with this answer."""
        for before_request in self._before_request:
            before_request()
        self.sender.send(build, call=call)

    def flush(self, call: Call, group: PublishGroup) -> None:
        """Resolve `call` once all earlier publishes of this group are answered."""
        Barrier(call, self.sender.calls(group))

    def calls(self) -> list[Call]:
        """The application's calls that are not answered yet."""
        return [*self.sender.calls(), *(call for part in self.parts for call in part.calls())]

    def fail(self, error: RaftMQError) -> None:
        """End the session: all unanswered calls fail with this error."""
        if self.error is None:
            self.error = error
        self.in_service = False
        for part in self.parts:
            part.fail(self.error)
        self.sender.fail(self.error)

    # --- turns ----------------------------------------------------------------------------

    @property
    def floor(self) -> int:
        """Every operation below is answered."""
        return self.sender.floor

    @property
    def unanswered(self) -> int:
        """Operations that the broker has not answered."""
        return len(self.sender)

    def finish_turn(self) -> None:
        """Call this after the calls and answers of a turn, and before `take`."""
        in_service = self.in_service
        for finish_turn in self._finish_turn:
            finish_turn(in_service)
        if self._repeat_all:
            self._repeat_all = False
            self.sender.send_all_again()

    def announce(self) -> None:
        """Call this after sending a turn's operations; it wakes callers that wait for events."""
        for announce in self._announce:
            announce()

    def due_ms(self) -> int | None:
        """When `finish_turn` must run even if no call or answer comes; by the clock for leases."""
        first: int | None = None
        for due_ms in self._due_ms:
            due = due_ms(self.in_service)
            if due is not None and (first is None or due < first):
                first = due
        return first

    def take(self, now_ms: int) -> list[AnyOperation]:
        """The operations of the next frame. Call this again until the list is empty."""
        if not self.in_service or self.error is not None:
            return []
        operations = self.sender.take(now_ms)
        if self.feature is None or self.feature >= _NEWEST_NEEDED or not operations:
            return operations
        return list(filter(self._check_supported, operations)) or self.take(now_ms)

    def _check_supported(self, operation: Any) -> bool:
        """Fail an operation that this node cannot decode, because it would end the session. That
        is checked here, because a session can move to an older node while an operation waits."""
        if (self.feature or 0) >= _NEEDED.get(type(operation), 0):
            return True
        text = f"node {self.node} runs an earlier version of RaftMQ: upgrade it first"
        self.sender.refused(operation.seq, refusal(Code.PRECONDITION_FAILED, text))
        return False

    # --- answers --------------------------------------------------------------------------

    def receive(self, answers: list[AnyAnswer]) -> None:
        """Handle the answers of one frame."""
        takers = self._takers
        for answer in answers:
            takers[type(answer)](answer)

    def _confirmed(self, answer: Confirmed) -> None:
        answered = self.sender.answered
        for seq in answer.seqs:
            answered(seq)

    def _replied(self, answer: Replied) -> None:
        self.sender.answered(answer.seq, answer.value)

    def _refused(self, answer: RefusedAnswer) -> None:
        error = refusal(answer.code, answer.text)
        if answer.code == Code.SESSION_EXPIRED:
            self.fail(SessionExpired(answer.text))
        elif answer.seq == 0:
            self.fail(error)  # the node could not read our frame, so repeating it is useless
        else:
            self.sender.refused(answer.seq, error)

    def _beat(self, answer: Beat) -> None:
        self.serving, self.nearer, self.why = answer.serving, answer.nearer, answer.why
        if answer.nodes:
            self.nodes = list(answer.nodes)

    def _resynced(self, answer: Resync) -> None:
        if answer.term < self._terms.get(answer.shard, 0):
            return  # from a leader that a newer one has replaced
        self._terms[answer.shard] = answer.term
        self._repeat_all = True
        for part in self.parts:
            part.resynced(answer.shard, answer.term)

    def _welcomed(self, answer: Welcome) -> None:
        resumed = self.session != 0
        moved = resumed and (answer.node, answer.boot) != (self.node, self.boot)
        assert not resumed or answer.session == self.session
        self.session = answer.session
        self._hello = replace(self._hello, session=answer.session, token=answer.token)
        self.node, self.boot = answer.node, answer.boot
        self.nodes, self.body_bytes_max = answer.nodes, answer.body_bytes_max
        self.header_bytes_max, self.feature = answer.header_bytes_max, answer.feature
        self.in_service, self.why = True, ""
        self._repeat_all = resumed
        for part in self.parts:
            part.welcomed(answer)
            if resumed:
                part.resumed(moved=moved)

    def _denied(self, answer: Denied) -> None:
        if answer.code in _OTHER_LINK:
            self.denied = answer
        elif answer.code == Code.SESSION_EXPIRED:
            self.fail(SessionExpired(answer.text))
        else:
            self.fail(refusal(answer.code, answer.text))
