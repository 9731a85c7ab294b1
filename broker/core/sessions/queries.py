"""Read-only queries, served by a shard's leader or by the node that hosts a memory queue.

The client's node sends each query to the serving node as a `Question`, and resends it after a
timeout, a leader change or a client retry. The serving node responds with `Answered`, and serves
only a limited number of queries per loop iteration. Queries have no side effects, so they can be
sent and served any number of times.

By default, queries are linearizable: the leader confirms its leadership with a heartbeat round
(Raft's ReadIndex) that starts after the query arrives, and all queries in one loop iteration share
that round. Queries of memory queues skip the round. Some other kinds of query also skip it: they
can tolerate a stale result, because the client is notified of every later change. See `register`.

A query that takes a whole iteration's budget is a *search*. Searches wait in a line of their own,
and have their own limits, so that they cannot displace the reads of applications. While those or
any writes are in progress, a search is followed by a pause, and otherwise by the next search.
Identical searches are served together, and a query that is resent while it waits is served once.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from broker.core.cluster.backup import QUESTION, BackupRequest
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.sessions.sessions import LocalSessions
from broker.core.shard.contract import Refusal
from broker.core.shard.machine import ShardMachine
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.protocol import MEMORY_SHARD
from broker.wire.commands import Enqueue
from broker.wire.peers import Answered, Question
from broker.wire.plans import Query, make_query
from raftlog.errors import ReadRefused
from raftlog.ready import Role

RESEND_MS: Final = 1000
"""Timeout after which a query without a response is resent."""

WEIGHT_PER_ITERATION: Final = 64
"""Maximum total cost of the queries served per loop iteration, to keep commit latency low.

Each kind of query declares its cost as the `weight` argument of `QueryDispatcher.register`.
"""

PAUSE_PER_SEARCH: Final = 3
PAUSE_MAX_MS: Final = 50
"""The pause after a search on a busy node, as a multiple of the time it took, and its limit."""

FULL: Final = "too many queries are pending (questions_max, questions_bytes_max): try again later"

type OnAnswer = Callable[[msgspec.Raw | Refusal], None]


class View(NamedTuple):
    """The current state of a shard, as passed to a query handler."""

    shard: int
    machine: ShardMachine
    message: Callable[[int], Enqueue]
    """Function that returns a message's `Enqueue` command, given the message ID."""
    bytes_read: Callable[[], int]
    """Function that returns the message bytes read from disk so far, so a handler can limit I/O."""


def client_of(cluster: Cluster, session: int) -> dict[str, str]:
    """Return a session's `node`, and the `host` and `pid` that its client reported."""
    record = cluster.registry.get(session)
    if record is None:
        return {}
    said = record.client
    return {"node": record.node, "host": said.get("hostname", ""), "pid": said.get("pid", "")}


class DeferredAnswer:
    """A placeholder that a query handler returns in order to respond later.

    The handler's service calls `respond` at most once. If it drops this object instead, for example
    after a leader change, the query is resent.
    """

    __slots__ = ("respond",)

    def __init__(self) -> None:
        self.respond: Callable[[object], None] = _respond_too_early


def _respond_too_early(answer: object) -> None:
    raise AssertionError("this DeferredAnswer has not been returned by a handler yet")


class _QueryKind(NamedTuple):
    decoder: msgspec.msgpack.Decoder[Any]
    handler: Callable[[View, Any], object]
    weight: int
    newest: bool


@dataclass(slots=True)
class _OwnQuery:
    """A query that this node has sent and that is still waiting for a response."""

    number: int
    key: tuple[int, int, int]
    query: Query
    on_response: OnAnswer
    target: str  #: name of the target node; "" while no leader is known
    sent_ms: int


class _IncomingQuery(NamedTuple):
    """A query that is waiting to be served by this node."""

    node: str
    number: int
    shard: int
    kind: str
    data: bytes


class _ReadRound(NamedTuple):
    """A ReadIndex request for one shard, shared by the queries that arrived before it started."""

    shard: int
    term: int
    questions: list[_IncomingQuery]


@dataclass(slots=True)
class _Load:
    """The count and total size of a set of pending queries."""

    count: int = 0
    bytes: int = 0

    def add(self, question: _IncomingQuery | Query) -> None:
        self.count += 1
        self.bytes += len(question.data)

    def remove(self, question: _IncomingQuery | Query) -> None:
        self.count -= 1
        self.bytes -= len(question.data)


class QueryDispatcher:
    """Sends the queries of this node's clients, and serves queries to the shards it leads."""

    def __init__(self, cluster: Cluster, sessions: LocalSessions) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._kinds: dict[str, _QueryKind] = {}
        # Query numbers must not collide with those from before a restart.
        self._count = (cluster.boot & 0x7FFF_FFFF) << 32
        self._asked: dict[int, _OwnQuery] = {}
        self._numbers: dict[tuple[int, int, int], int] = {}
        self._asked_loads = _Load(), _Load()  # of reads and of searches
        self._waiting: dict[int, list[_IncomingQuery]] = {}  # by shard, for the next read round
        self._reading: dict[bytes, _ReadRound] = {}  # by read context
        self._granted: list[tuple[bytes, int]] = []  # (read context, read index)
        self._due: deque[_IncomingQuery] = deque()
        self._searches: OrderedDict[tuple[int, str, bytes], list[_IncomingQuery]] = OrderedDict()
        self._waiting_loads = _Load(), _Load()
        self._accepted: set[tuple[str, int]] = set()  # (node, number) of the queries in any line
        self._was_busy = False  # writes were in progress when this iteration began
        self._searched_ms: int | None = None  # start of the last iteration, if it served a search
        self._paused_until_ms = 0  # by `steady_ms`, because `now_ms` advances only with ticks
        self._rounds = 0

    def register[T](
        self,
        kind: str,
        question: type[T],
        handler: Callable[[View, T], object],
        weight: int = 1,
        *,
        newest: bool = True,
    ) -> None:
        """Register the handler for a kind of query.

        Args:
            kind: The name of the query kind.
            question: The type into which `Query.data` is decoded.
            handler: Returns plain data, a `Refusal` or a `DeferredAnswer`. It must not modify
                state, must do bounded work, and must return at most about 100 KiB.
            weight: The handler's share of `WEIGHT_PER_ITERATION`; 1 is up to about 10 microseconds.
                The whole of it makes the query a search.
            newest: Whether the read must be linearizable. If False, a leader in service
                responds in the same loop iteration, even if it has unknowingly been deposed.
        """
        assert kind not in self._kinds and 0 < weight <= WEIGHT_PER_ITERATION
        self._kinds[kind] = _QueryKind(msgspec.msgpack.Decoder(question), handler, weight, newest)

    # --- sending --------------------------------------------------------------------------

    def send_query(
        self, session: int, seq: int, query: Query, told: OnAnswer, part: int = 0
    ) -> None:
        """Send a query for a session's operation, and call `told` once with the response.

        Repeating the same query under the same (session, seq, part) replaces the callback and
        resends the query if necessary. A different query under that key replaces the old one, whose
        response is discarded. A query is also discarded with its operation or its `LocalSession`.
        """
        key = (session, seq, part)
        number = self._numbers.get(key)
        if number is not None:
            asked = self._asked[number]
            if asked.query == query:
                asked.on_response = told
                self._resend_if_due(asked)
                return
            self._forget(asked)
        if self._is_full(self._asked_loads[self._is_search(query)], query):
            told(Refusal(Code.RESOURCE_EXHAUSTED, FULL))
            return
        self._count += 1
        number = self._numbers[key] = self._count
        asked = self._asked[number] = _OwnQuery(number, key, query, told, "", self._cluster.now_ms)
        self._asked_loads[self._is_search(query)].add(query)
        self._send(asked)

    def send_node_query(self, query: Query, told: OnAnswer) -> Callable[[], None]:
        """Send a query on behalf of this node. Return a function that cancels it."""
        key = (0, self._count + 1, 0)
        self.send_query(*key[:2], query, told)

        def give_up() -> None:
            if key in self._numbers:
                self._forget(self._asked[self._numbers[key]])

        return give_up

    def retry_requests(self) -> None:
        """Resend pending queries and discard obsolete ones. Called periodically."""
        for asked in list(self._asked.values()):
            if asked.number not in self._asked:
                continue  # completed as a side effect of an earlier query in this loop
            session, seq, _ = asked.key
            local = self._sessions.by_session.get(session)
            if session and (local is None or seq < local.caller.floor):
                self._forget(asked)
            else:
                self._resend_if_due(asked)
        for context, round in list(self._reading.items()):
            shard = self._cluster.shards.get(round.shard)
            if shard is None or not _leads(shard, round.term):
                del self._reading[context]
                self._drop(round.questions)

    def on_response(self, record: Answered) -> None:
        """Handle the response to a query and invoke its callback."""
        asked = self._asked.get(record.number)
        if asked is not None:
            self._forget(asked)
            asked.on_response(
                Refusal(record.code, record.data.decode(errors="replace"))
                if record.code
                else msgspec.Raw(record.data)
            )

    def _resend_if_due(self, asked: _OwnQuery) -> None:
        silent = self._cluster.now_ms - asked.sent_ms >= RESEND_MS
        if silent or self._node_of(asked.query) != asked.target:
            self._send(asked)

    def _node_of(self, query: Query) -> str:
        place = query.place
        return place if isinstance(place, str) else self._cluster.leader_of(place)

    def _send(self, asked: _OwnQuery) -> None:
        cluster, query = self._cluster, asked.query
        asked.target, asked.sent_ms = self._node_of(query), cluster.now_ms
        shard = MEMORY_SHARD if isinstance(query.place, str) else query.place
        if asked.target == cluster.node:
            self._accept(_IncomingQuery(cluster.node, asked.number, shard, query.kind, query.data))
            return
        peer = cluster.peers.get(asked.target)
        if peer is not None and cluster.is_reachable(peer):
            peer.records.append(Question(asked.number, shard, query.kind, query.data))
        elif shard == MEMORY_SHARD:
            self._forget(asked)
            text = f"node '{asked.target}', which hosts this memory queue, is unreachable"
            asked.on_response(Refusal(Code.NOT_FOUND, text))

    def _forget(self, asked: _OwnQuery) -> None:
        del self._asked[asked.number], self._numbers[asked.key]
        self._asked_loads[self._is_search(asked.query)].remove(asked.query)

    # --- serving --------------------------------------------------------------------------

    def on_peer_query(self, peer: RemoteNode, record: Question) -> None:
        """Accept a query from a peer."""
        self._accept(
            _IncomingQuery(peer.node, record.number, record.shard, record.kind, record.data)
        )

    def has_work(self) -> bool:
        """Return whether any queries are waiting for `start_reads` or `serve`."""
        if self._waiting or self._due:
            return True
        return bool(self._searches) and not (self._is_paused() and self._is_busy())

    @property
    def has_searched(self) -> bool:
        """Whether the last loop iteration served a search."""
        return self._searched_ms is not None

    def start_reads(self) -> None:
        """Start one ReadIndex request per shard for the queries received since the last call.

        Call this at the start of each loop iteration.
        """
        if self._searched_ms is not None:
            now_ms = self._cluster.steady_ms
            pause_ms = min(PAUSE_PER_SEARCH * (now_ms - self._searched_ms), PAUSE_MAX_MS)
            self._paused_until_ms, self._searched_ms = now_ms + pause_ms, None
        self._was_busy = self._is_paused() and self._is_busy()
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, {}
        for number, questions in waiting.items():
            shard = self._cluster.shards.get(number)
            if shard is None or shard.raft.role is not Role.LEADER:
                self._drop(questions)  # they will be resent to the new leader
                continue
            self._rounds += 1
            context = b"%d" % self._rounds
            try:
                shard.raft.read_index(context)
            except ReadRefused:
                self._drop(questions)
            else:
                self._reading[context] = _ReadRound(number, shard.raft.term, questions)

    def grant(self, context: bytes, index: int) -> None:
        """Record that the read `context` can be served once the log is applied up to `index`."""
        self._granted.append((context, index))

    def serve(self) -> None:
        """Serve the reads that are ready, up to `WEIGHT_PER_ITERATION`, and then one search."""
        if self._granted:
            granted, self._granted = self._granted, []
            for context, index in granted:
                self._release(context, index)
        due, weight = self._due, 0
        while due and weight < WEIGHT_PER_ITERATION:
            weight += self._answer([due.popleft()])
        if self._searches and not (self._is_paused() and (weight or self._was_busy)):
            self._searched_ms = self._cluster.steady_ms
            self._answer(self._searches.popitem(last=False)[1])

    def _answer(self, questions: list[_IncomingQuery]) -> int:
        """Serve identical queries, and return the weight of doing so."""
        self._drop(questions)
        kind = self._kinds.get(questions[0].kind)
        answer = self._run_handler(questions[0], kind)
        if isinstance(answer, DeferredAnswer):
            answer.respond = partial(self._respond, questions)
        else:
            self._respond(questions, answer)
        return kind.weight if kind is not None else 1

    def _is_search(self, question: _IncomingQuery | Query) -> bool:
        kind = self._kinds.get(question.kind)
        return kind is not None and kind.weight == WEIGHT_PER_ITERATION

    def _is_paused(self) -> bool:
        return self._cluster.steady_ms < self._paused_until_ms

    def _is_busy(self) -> bool:
        """Return whether a write is in progress, whose completion will wake the loop."""
        return self._cluster.disk_speed.is_writing or any(
            shard.in_service and (shard.inbox.urgent or shard.applied < shard.raft.last_index)
            for shard in self._cluster.shards.values()
        )

    def _make_due(self, question: _IncomingQuery) -> None:
        if self._is_search(question):
            same = question.shard, question.kind, question.data
            self._searches.setdefault(same, []).append(question)
        else:
            self._due.append(question)

    def _release(self, context: bytes, index: int) -> None:
        round = self._reading.get(context)
        if round is None:
            return
        shard = self._cluster.shards.get(round.shard)
        if shard is None or not _leads(shard, round.term):
            del self._reading[context]
            self._drop(round.questions)
        elif index > shard.applied:
            self._granted.append((context, index))
        else:
            del self._reading[context]
            for question in round.questions:
                self._make_due(question)

    def _accept(self, question: _IncomingQuery) -> None:
        if (question.node, question.number) in self._accepted:
            return
        at_once = question.shard == MEMORY_SHARD
        if not at_once:
            shard = self._cluster.shards.get(question.shard)
            if shard is None or shard.raft.role is not Role.LEADER:
                return  # the sender will retry with the current leader
            kind = self._kinds.get(question.kind)
            at_once = kind is not None and not kind.newest and shard.in_service
        load = self._waiting_loads[self._is_search(question)]
        if self._is_full(load, question):
            self._respond([question], Refusal(Code.RESOURCE_EXHAUSTED, FULL))
            return
        load.add(question)
        self._accepted.add((question.node, question.number))
        if at_once:
            self._make_due(question)
        else:
            self._waiting.setdefault(question.shard, []).append(question)

    def _run_handler(self, question: _IncomingQuery, kind: _QueryKind | None) -> object:
        if kind is None:
            text = (
                f"this node's version does not support the query '{question.kind}': upgrade the "
                "node"
            )
            return Refusal(Code.NOT_IMPLEMENTED, text)
        view = self._view(question.shard)
        if view is None:
            text = f"this node no longer hosts shard {question.shard}: try again"
            return Refusal(Code.NOT_FOUND, text)
        try:
            asked = kind.decoder.decode(question.data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return Refusal(Code.INVALID_ARGUMENT, f"invalid query '{question.kind}': {error}")
        return kind.handler(view, asked)

    def _view(self, number: int) -> View | None:
        if number == MEMORY_SHARD:
            memory = self._cluster.memory
            return View(number, memory.machine, memory.message, lambda: 0)
        shard = self._cluster.shards.get(number)
        if shard is None:
            return None
        return View(number, shard.machine, shard.message, lambda: shard.bytes_read)

    def _respond(self, questions: list[_IncomingQuery], answer: object) -> None:
        if isinstance(answer, Refusal):
            code, data = answer.code, answer.text.encode()
        else:
            code, data = 0, msgspec.msgpack.encode(answer)
        for question in questions:
            self._send_response(question, Answered(question.number, code, data))

    def _send_response(self, question: _IncomingQuery, record: Answered) -> None:
        if question.node == self._cluster.node:
            self.on_response(record)
        elif (peer := self._cluster.peers.get(question.node)) is not None:
            # Send backup data on a separate connection so that it cannot delay heartbeats and
            # messages. That connection works only if the peer is directly reachable.
            is_apart = question.kind == QUESTION and self._cluster.reaches(peer)
            (peer.parts if is_apart else peer.records).append(record)

    def _drop(self, questions: list[_IncomingQuery]) -> None:
        for question in questions:
            self._waiting_loads[self._is_search(question)].remove(question)
            self._accepted.remove((question.node, question.number))

    def _is_full(self, load: _Load, question: _IncomingQuery | Query) -> bool:
        config = self._cluster.config
        return (
            load.count >= config.questions_max
            or load.bytes + len(question.data) > config.questions_bytes_max
        )


def _leads(shard: Shard, term: int) -> bool:
    return shard.raft.role is Role.LEADER and shard.raft.term == term


class BackupQueries:
    """Fetches backup data from shard leaders on behalf of the node's HTTP server."""

    def __init__(self, questions: QueryDispatcher, shards: int, wake: Callable[[], None]) -> None:
        """Create the fetcher for a cluster with `shards` shards.

        `wake` wakes the node's event loop, so that a new request is sent immediately.
        """
        self.shards = shards
        self._questions, self._wake = questions, wake

    def ask(self, shard: int, request: BackupRequest, told: OnAnswer) -> Callable[[], None]:
        """Request backup data from a shard, and return a function that cancels the request.

        `told` is called with the encoded `BackupAnswer`.
        """
        give_up = self._questions.send_node_query(make_query(shard, QUESTION, request), told)
        self._wake()
        return give_up
