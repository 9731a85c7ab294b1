"""Executes client operations, from routing them to sending the response.

The node routes each operation, sends it to the target shards or nodes, collects their responses and
then responds to the client. A multistep operation (a *saga*) repeats the sending and collecting for
each step. If the node's copy of the topology may be out of date, it waits for the latest topology
and routes the operation again.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.metadata.listing import FILTERS
from broker.core.metadata.users import USERS_MAX
from broker.core.sessions.admission import ADDS_DATA, Admission, prioritize_workflow_step
from broker.core.sessions.handshake import SEQ_MAX
from broker.core.sessions.inspector import Inspector
from broker.core.sessions.queries import QueryDispatcher
from broker.core.sessions.roles import AccessRules
from broker.core.sessions.router import USERS, Router
from broker.core.sessions.service import Services
from broker.core.sessions.sessions import LocalSession, LocalSessions, PendingGather, RunningSaga
from broker.core.sessions.topology_reads import TopologyReads
from broker.core.shard.contract import Refusal
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.wire.access import ALLOWANCE, Allowance
from broker.wire.base import ClientOperation
from broker.wire.commands import SAID_GOODBYE, SessionClose, encode
from broker.wire.mutes import MUTES
from broker.wire.peers import ConfirmRecord, RefuseRecord, ReplyRecord
from broker.wire.plans import (
    MISSING,
    TOPOLOGY,
    Attempt,
    Caller,
    Gather,
    Missing,
    OperationRefused,
    Place,
    Query,
    Result,
    Saga,
    Send,
    SkippableSend,
    Stale,
)
from broker.wire.webhooks import WEBHOOKS

ARRAY_16: Final = 0xDC
"""The msgpack marker that starts an encoded command with 16 or more fields.

In a command with fewer fields, the second byte is the tag that identifies its type.
"""

FULL = (
    "too much data is waiting to be replicated (session_bytes_max, unconfirmed_bytes_max): reduce "
    "the publish rate"
)


_ANSWERED_HERE = frozenset({p.Goodbye, p.Describe, p.Inspect, p.Hello})


class Operations:
    """Routes and tracks the operations of this node's sessions."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        router: Router,
        inspector: Inspector,
        questions: QueryDispatcher,
        reads: TopologyReads,
        services: Services,
        access: AccessRules,
    ) -> None:
        self.reads, self._access = reads, access
        self._cluster, self._sessions = cluster, sessions
        self._router, self._inspector, self._questions = router, inspector, questions
        self._rejection = Admission(cluster).rejection
        self._before_log = services.before_log
        self._misrouted: dict[tuple[int, int], Place] = {}
        """The target that lacked the queue, for each (session, seq) that must be routed again."""
        self._memory_sends: dict[tuple[int, str], int] = {}
        """When a command was last sent to a node's memory queues, for each (session, node)."""

    def operate(self, local: LocalSession, operation: Any) -> None:
        """Start an operation, or resend its current step if it is already in progress."""
        if type(operation) in _ANSWERED_HERE:
            self._handle_locally(local, operation)
        elif (running := local.sagas.get(operation.seq)) is not None:
            self._send(local, operation.seq, [running.step])
        elif local.rejected and (why := local.rejected.get(operation.seq)):
            local.respond(p.RefusedAnswer(operation.seq, Code.RESOURCE_EXHAUSTED, why))
        else:
            self._route(local, operation, fresh=False)

    def _handle_locally(
        self, local: LocalSession, operation: p.Goodbye | p.Describe | p.Inspect | p.Hello
    ) -> None:
        match operation:
            case p.Goodbye():
                local.closing = SAID_GOODBYE
                close = SessionClose(local.caller.session, 0, local.closing)
                # Submit it as part of the session, so that it is ordered after the session's
                # earlier operations.
                self._cluster.submit(TOPOLOGY, encode(close), local.caller.session)
            case p.Inspect(seq=seq, what=what) if fault := self._access.check_inspect_permission(
                local.caller.session, what
            ):
                self._respond(local, p.RefusedAnswer(seq, Code.ACCESS_REFUSED, fault))
            case p.Inspect(seq=seq, what=what) if what == ALLOWANCE:
                allowance = self._allowance(local.caller)
                self._respond(local, p.Replied(seq, msgspec.to_builtins(allowance)))
            case p.Inspect(what=what) if what in FILTERS or what in (USERS, WEBHOOKS, MUTES):
                self._route(local, operation, fresh=False)
            case p.Inspect():
                self._inspector.inspect(local, operation)
            case p.Describe():
                self._describe(local, operation)
            case p.Hello():
                raise AssertionError("Hello must be handled by the handshake")

    def on_misrouted(self, session: int, seq: int, place: Place) -> None:
        """Record that an operation must be rerouted because its queue was not at `place`."""
        self._misrouted[session, seq] = place

    def retry_requests(self) -> None:
        """Retry misrouted operations, and resend unanswered queries and topology reads."""
        term = self._cluster.leaders.term_of(TOPOLOGY)
        to_resync = self._take_senders_to_moved_queues()
        for (session, seq), place in list(self._misrouted.items()):
            local = self._sessions.by_session.get(session)
            if local is None:
                continue
            if (running := local.sagas.get(seq)) is not None:
                self._advance_saga(local, running, place, MISSING, seq)
            else:
                to_resync.append(session)
        for session in dict.fromkeys(to_resync):
            if (local := self._sessions.by_session.get(session)) is not None:
                local.respond(p.Resync(TOPOLOGY, term))
        self._misrouted.clear()
        self._questions.retry_requests()
        self.reads.retry_reads()
        if self.reads:
            self.read_topology()

    def _take_senders_to_moved_queues(self) -> list[int]:
        """Remove and return the recent senders to memory queues that have left a failed node.

        A Celery worker blocks while it publishes an event, so it should not wait for the retry
        timeout. Retrying before the queues have moved could drop the message, however.
        """
        sends, cluster = self._memory_sends, self._cluster
        vacated = set(filter(self._is_vacated, {node for _, node in sends}))
        since_ms = cluster.now_ms - cluster.config.link_lost_ms
        self._memory_sends = {
            (session, node): sent_ms
            for (session, node), sent_ms in sends.items()
            if sent_ms > since_ms and node not in vacated
        }
        return [session for session, node in sends if node in vacated]

    def _is_vacated(self, node: str) -> bool:
        """Return whether a node is down and no longer has any memory queues."""
        cluster = self._cluster
        peer = cluster.peers.get(node)
        if peer is None or (cluster.is_connected(peer) and cluster.is_linked(peer)):
            return False
        return not any(map(cluster.topology.owned_by, cluster.registry.at(node)))

    def read_topology(self) -> None:
        """Start reading the latest topology, and resume the operations whose read has completed."""
        self.reads.begin()
        for then in self.reads.take_ready():
            then()

    def _reroute(self, session: int, operation: ClientOperation) -> None:
        local = self._sessions.by_session.get(session)
        if local is not None and operation.seq >= local.caller.floor:
            self._route(local, operation, fresh=True)

    def on_response(self, local: LocalSession, place: Place, result: Result, seq: int) -> None:
        """Handle the response of one target shard or node to an operation."""
        if seq > local.highest_seq:
            return
        running = local.sagas.get(seq)
        if running is not None:
            self._advance_saga(local, running, place, result, seq)
            return
        if type(result) is RefuseRecord and not result.index:  # the leader is at capacity
            self._reject_for_capacity(local, seq)
            return
        missing = local.missing.get(seq)
        if missing is not None:
            if isinstance(result, RefuseRecord):
                # Leave this target in `missing`, so that confirms from the other targets cannot
                # confirm a partially stored publish.
                self._respond(local, p.RefusedAnswer(seq, result.code, result.text))
                return
            missing.discard(place)
            if missing:
                return
            del local.missing[seq]
        if type(result) is ReplyRecord:
            local.respond(p.Replied(seq, result.value))
        elif type(result) is RefuseRecord:
            self._respond(local, p.RefusedAnswer(seq, result.code, result.text))
        else:
            local.confirm((seq,))

    def _advance_saga(
        self,
        local: LocalSession,
        running: RunningSaga,
        place: Place,
        result: Result | Missing,
        seq: int,
    ) -> None:
        if place != running.step.place:
            return  # a duplicate response to an earlier step
        try:
            if isinstance(result, RefuseRecord):
                raise OperationRefused(result.code, result.text)
            running.step = running.saga.send(result)
        except StopIteration as stop:
            answer = stop.value
        except OperationRefused as refused:
            answer = refused.answer(seq)
        else:
            self._send(local, seq, [running.step])
            return
        del local.sagas[seq]
        self._respond(local, answer)

    def _route(self, local: LocalSession, operation: ClientOperation, *, fresh: bool) -> None:
        if self._cluster.pressure.expedites and isinstance(operation, p.Publish):
            operation = prioritize_workflow_step(operation)
        plan = self._router.plan(local.caller, operation, fresh=fresh)
        if isinstance(plan, list):
            self._admit(local, operation, plan)
        elif isinstance(plan, SkippableSend) and local.may_be_applied(operation.seq):
            # Write the redundant command anyway, so that an earlier copy cannot be applied later.
            self._send(local, operation.seq, [plan.send])
        elif isinstance(plan, SkippableSend) and fresh:
            local.respond(p.Confirmed((operation.seq,)))
        elif isinstance(plan, Stale | SkippableSend):
            if isinstance(plan, SkippableSend):
                local.unwritten = operation.seq, plan.send
            self.reads.wait(partial(self._reroute, local.caller.session, operation))
            self.read_topology()
        elif isinstance(plan, Query):
            self._send_query(local.caller.session, operation, plan)
        elif isinstance(plan, Attempt):
            self._send_query(local.caller.session, operation, plan.query, plan.otherwise)
        elif isinstance(plan, Gather):
            self._gather(local, operation.seq, plan)
        elif isinstance(plan, Generator):
            self._start_saga(local, operation.seq, plan)
        else:
            self._respond(local, plan)

    def _admit(self, local: LocalSession, operation: ClientOperation, sends: list[Send]) -> None:
        """Send an operation's commands, unless a target lacks the capacity for them."""
        seq, caller, carries = operation.seq, local.caller, operation.carries
        if carries:
            for send in sends:
                if type(send.place) is int and self._cluster.is_full(send.place, caller.session):
                    self._reject_for_capacity(local, seq)
                    return
        may_be_applied = local.may_be_applied(seq)
        if type(operation) in ADDS_DATA:
            # A client that omits `Hello.seq` does not indicate which operations are retries.
            is_repeated = may_be_applied and local.others != SEQ_MAX
            if why := self._rejection(operation, sends, caller.vhost, is_repeated=is_repeated):
                self._reject_for_capacity(local, seq, why)
                return
        # A retry is routed using the current queues and bindings, so its targets may differ from
        # those of an earlier attempt. Late responses from the old targets must not count.
        if len(sends) > 1 or (carries and may_be_applied):
            local.missing[seq] = {send.place for send in sends}
        self._send(local, seq, sends)

    def _start_saga(self, local: LocalSession, seq: int, saga: Saga) -> None:
        local.sagas[seq] = running = RunningSaga(saga, next(saga))
        self._send(local, seq, [running.step])

    def _allowance(self, caller: Caller) -> Allowance:
        cluster = self._cluster
        limits, config = cluster.shard_zero.machine.limits, cluster.config
        counts = {"queues_max": cluster.topology.queue_count, **cluster.topology.limited_counts()}
        usage = [(name, used, getattr(limits, name)) for name, used in counts.items()]
        return Allowance(
            role=self._access.role(caller.session, caller.vhost),
            is_restricted=self._access.is_restricted(caller.session),
            name_bytes_max=config.name_bytes_max,
            cluster_name_bytes_max=limits.name_bytes_max,
            header_bytes_max=config.header_bytes_max,
            usage=[*usage, ("users", sum(1 for _ in cluster.access), USERS_MAX)],
        )

    def _describe(self, local: LocalSession, operation: p.Describe) -> None:
        limit = self._cluster.config.header_bytes_max
        if len(msgspec.msgpack.encode(operation.info)) > limit:
            text = f"info exceeds {limit} bytes (header_bytes_max)"
            self._respond(local, p.RefusedAnswer(operation.seq, Code.INVALID_ARGUMENT, text))
            return
        local.info = operation.info
        local.respond(p.Confirmed((operation.seq,)))

    def _send_query(
        self,
        session: int,
        operation: ClientOperation,
        query: Query,
        otherwise: Callable[[], Saga] | None = None,
    ) -> None:
        seq = operation.seq

        def on_response(answer: msgspec.Raw | Refusal) -> None:
            local = self._sessions.by_session.get(session)
            if local is None:
                return
            if isinstance(answer, Refusal) and otherwise is not None:
                self._start_saga(local, seq, otherwise())
            elif isinstance(answer, Refusal):
                self._respond(local, p.RefusedAnswer(seq, answer.code, answer.text))
            else:
                local.respond(p.Replied(seq, answer))

        self._questions.send_query(session, seq, query, on_response)

    def _gather(self, local: LocalSession, seq: int, plan: Gather) -> None:
        """Send an operation's queries, and respond to the client once all have been answered."""
        session, wanted = local.caller.session, len(plan.queries)
        if not wanted:
            self._respond(local, plan.join([]))
            return
        gathered = local.gathered.get(seq)
        if gathered is None or gathered.queries != plan.queries:
            gathered = local.gathered[seq] = PendingGather(plan.queries)
        answers = gathered.answers  # a retry keeps the responses already received

        def on_response(part: int, answer: msgspec.Raw | Refusal) -> None:
            local = self._sessions.by_session.get(session)
            if local is None or local.gathered.get(seq) is not gathered:
                return  # another part was rejected
            if isinstance(answer, Refusal):
                del local.gathered[seq]
                if not plan.passes(answer.code, answer.text):
                    self._respond(local, p.RefusedAnswer(seq, answer.code, answer.text))
                return
            answers[part] = answer
            if len(answers) == wanted:
                del local.gathered[seq]
                self._respond(local, plan.join([answers[number] for number in range(wanted)]))

        for part, query in enumerate(plan.queries):
            if part not in answers:
                self._questions.send_query(session, seq, query, partial(on_response, part), part)

    def _respond(self, local: LocalSession, answer: p.AnyAnswer) -> None:
        if isinstance(answer, p.RefusedAnswer):
            self._cluster.counters.refused += 1
        local.respond(answer)

    def _reject_for_capacity(self, local: LocalSession, seq: int, why: str = FULL) -> None:
        """Reject an operation for lack of capacity.

        If a shard may have applied an earlier copy, or may still apply one, no rejection is sent.
        The client then retries until it gets a response.
        """
        if not local.may_be_applied(seq):
            local.rejected[seq] = why
            self._respond(local, p.RefusedAnswer(seq, Code.RESOURCE_EXHAUSTED, why))

    def _send(self, local: LocalSession, seq: int, sends: list[Send]) -> None:
        cluster, uses, session = self._cluster, local.uses, local.caller.session
        if local.unwritten is not None and sends and sends[0].place == TOPOLOGY:
            (earlier, send), local.unwritten = local.unwritten, None
            if earlier != seq:
                sends = [send, *sends]
        for send in sends:
            place, command = send.place, send.command
            if isinstance(place, int):
                uses[place] = uses.get(place, 0) + 1
                if (shard := cluster.led_shard(place)) is not None:
                    self.submit_to_shard(shard, session, command, cluster.shard_zero.applied)
                    continue
            else:
                self._memory_sends[session, place] = cluster.now_ms
            if not cluster.send(place, command, session):
                self.on_response(local, place, ConfirmRecord(p.MEMORY_SHARD, 0, []), seq)

    def submit_to_shard(self, shard: Shard, session: int, command: bytes, topology: int) -> None:
        """Submit a command to a shard that this node leads.

        The command goes to the service's `before_log` hook if there is one, and otherwise to the
        shard's inbox. `topology` is the metadata shard's applied index at the time the command was
        routed.
        """
        before_log = self._before_log.get(command[1]) if command[0] < ARRAY_16 else None
        if before_log is None:
            shard.inbox.add(session, command, topology)
        else:
            before_log(shard, session, command, topology)
