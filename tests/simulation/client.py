"""Simulated client: the real session core, driven by a simple application.

The application publishes numbered messages and records which are confirmed. It also consumes, keeps
each delivery for a while, acknowledges or requeues it, and records the confirmed settlements. Links
fail as sockets do: they go silent, or the node is unreachable.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Consumer, Delivery, QueueCheckouts
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.errors import RaftMQError, SessionExpired, StorageFull
from broker.protocol import (
    AnyAnswer,
    AnyOperation,
    DeclareQueue,
    decode_answers,
    encode_operations,
)
from broker.wire.commands import Outcome
from broker.wire.metadata import SILENCE_GRACE
from broker.wire.resends import RESEND
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.shard_model import ShardModel
from tests.simulation.world import World

POLL_MS = 100.0
"""Interval at which a client checks its link and resends unanswered operations."""
HELLO_TIMEOUT_MS = 1500.0
SILENCE_MS = 3500.0


@dataclass
class History:
    """Observations of all clients, which the checkers compare with the queues."""

    published: dict[bytes, str] = field(default_factory=dict)  #: payload -> queue
    confirmed: set[bytes] = field(default_factory=set)
    rejected: set[bytes] = field(default_factory=set)  #: rejected because storage was full
    delivered: dict[bytes, list[tuple[int, int]]] = field(default_factory=dict)
    """Payload -> (message ID, delivery count) of each delivery to an application."""
    acked: set[bytes] = field(default_factory=set)  #: acknowledgements that the broker confirmed
    books: Mapping[int, ShardModel] = field(default_factory=dict)  #: by shard
    faults: list[tuple[str, str]] = field(default_factory=list)
    """Violations detected by the clients, as (invariant, description)."""


class SimClient:
    """Simulated client process. Like Celery, it opens a new session when its session fails."""

    def __init__(
        self,
        name: str,
        world: World,
        network: Network,
        nodes: dict[str, SimNode],
        history: History,
        *,
        queues: list[str],
        publishes_per_s: float,
        consumes: bool,
        prefetch: int = 5,
    ) -> None:
        self.name = name
        self.history = history
        self.publishes_per_s = publishes_per_s
        self.publishing = publishes_per_s > 0
        self.consuming = consumes
        self.stopped = False
        self.hold_ms = 200.0
        self.sessions = 0
        self.moves = 0  #: reconnections to the node that leads most of its queues
        self.core = ClientCore(token=b"")
        self._world, self._network, self._nodes = world, network, nodes
        self._chance = world.random_stream(name)
        self._begins = world.random_stream(f"what {name} begins")
        self._queues, self._prefetch = queues, prefetch
        self._count = 0
        self._links = 0
        self._identity = b""
        self._node: SimNode | None = None
        self._heard_ms = 0.0
        self._connected_ms = 0.0
        self._acking: list[tuple[dict[int, tuple[int, int]], int, bytes]] = []
        """Unconfirmed acknowledgements, as (the core's pending settlements, message ID,
        payload).
        """
        self._consumers: list[Consumer] = []
        self._newest: dict[tuple[Consumer, QueueCheckouts], int] = {}
        """Token of each consumer's latest delivery, which is the index of the delivering entry."""
        self._declared: list[Call] = []
        self._publishes: list[tuple] = []
        self._open_session()
        self._poll()
        self._publish_later()

    # --- process lifecycle ----------------------------------------------------------------

    def _open_session(self) -> None:
        self.sessions += 1
        self.core = ClientCore(
            token=self._chance.randbytes(16),
            grace_ms=5000,
            about={SILENCE_GRACE: "7000"},
            lease_clock=lambda: int(self._world.now),
        )
        self._acking, self._consumers, self._declared = [], [], []
        self._begun: set[Delivery] = set()
        self._newest = {}
        self._node = None
        for queue in self._queues:
            self._declared.append(Call())
            self.core.request(self._declared[-1], partial(self._declaration, queue=queue))

    def _declaration(self, seq: int, queue: str) -> DeclareQueue:
        return DeclareQueue(seq, queue)

    def _consume_declared(self) -> None:
        """Start consuming once all declarations have completed; the queues must then exist."""
        if self._consumers or not self.consuming or not all(c.done for c in self._declared):
            return
        window = ChannelWindow()
        self.core.consuming.set_prefetch(window, self._prefetch)
        for number, queue in enumerate(self._queues, start=1):
            consumer = Consumer(number, queue, None, str(number), self._window_of(queue, window))
            consumer.arguments = self._consumer_arguments()
            self._consumers.append(consumer)
            call = Call()
            call.waiters.append(_ConsumeCallback(self.history, queue, call))
            self.core.consuming.consume(call, consumer)

    def _consumer_arguments(self) -> dict[str, Any] | None:
        return None

    def _window_of(self, queue: str, shared: ChannelWindow) -> ChannelWindow:
        return shared

    def kill(self) -> None:
        """Simulate `kill -9`. The client's messages are redelivered after the grace period."""
        self._world.note(f"{self.name} is killed")
        self._identity = b""
        self._open_session()

    def unplug(self) -> None:
        """Break the client's connection."""
        self._world.note(f"{self.name} loses its link")
        self.cut(self._identity)

    def _poll(self) -> None:
        if self.stopped:
            return
        if self.core.error is not None:
            self._world.note(f"{self.name}: {self.core.error}")
            self._open_session()
        self._keep_link()
        self._consume_declared()
        if self.may_publish:
            self._resend_unanswered()
        self._note_acks()
        self._transmit()
        self._world.after(POLL_MS, self._poll)

    def _publish_later(self) -> None:
        if self.publishes_per_s and not self.stopped:
            delay_ms = self._chance.expovariate(self.publishes_per_s / 1000)
            self._world.after(delay_ms, self._publish_some)

    def _publish_some(self) -> None:
        chance, core = self._chance, self.core
        if not self.publishes_per_s or self.stopped:
            return
        if core.unanswered < 50 and self.may_publish:
            for _ in range(chance.randrange(1, 4)):
                self.publish(chance.choice(self._queues), chance.choice((0, 0, 0, 5, 9)))
            self._transmit()
        self._publish_later()

    @property
    def may_publish(self) -> bool:
        """Whether the session is alive and the queues are declared."""
        return self.core.error is None and all(call.done for call in self._declared)

    def publish(self, queue: str, priority: int = 0) -> bytes:
        """Publish one message and return its payload."""
        payload = self._next_payload()
        self.history.published[payload] = queue
        self._send_publish(queue, priority, payload, [])
        return payload

    def _send_publish(self, queue: str, priority: int, payload: bytes, attempts: list) -> None:
        call = Call()
        call.waiters.append(ConfirmCallback(self.history, payload, call))
        options = {RESEND: [attempts]} if attempts else None
        self.core.publish(call, "", queue, False, priority, options, payload)
        self._publishes.append((self.core, call, queue, priority, payload, attempts))

    def _resend_unanswered(self) -> None:
        """Like `delay()`, publish again what an expired session has left unanswered."""
        publishes, self._publishes = self._publishes, []
        for each in publishes:
            core, call, *message, attempts = each
            if isinstance(call.error, SessionExpired) and core.session:
                self._send_publish(*message, [*attempts, (core.session, call.seq)])
            elif core is self.core and not call.done:
                self._publishes.append(each)

    def _next_payload(self) -> bytes:
        self._count += 1
        return f"{self.name}/{self.sessions}/{self._count}".encode()

    def _name_of(self, delivery: Delivery) -> bytes:
        """Return the key that identifies a message in the history."""
        return delivery.payload

    def _process(self, core: ClientCore, delivery: Delivery) -> None:
        """Finish processing a delivery, unless the process was killed in the meantime."""
        if core is not self.core or core.error is not None or self.stopped:
            return
        if self._end_begun(delivery):
            id, payload = delivery.message.id, self._name_of(delivery)
            self._acking.append((delivery.checkouts.settling, id, payload))
        elif self._chance.random() < 0.05:
            core.consuming.settle((delivery,), Outcome.REQUEUE)
        else:
            core.consuming.settle((delivery,), Outcome.ACK)
            id, payload = delivery.message.id, self._name_of(delivery)
            self._acking.append((delivery.checkouts.settling, id, payload))
        self._transmit()

    def _maybe_begin(self, delivery: Delivery) -> None:
        """Randomly mark a task as started, like a Celery worker with early acknowledgement."""
        message = delivery.message
        if message.may_begin and not message.ending and self._begins.random() < 0.2:
            self._begun.add(delivery)
            self.core.consuming.settle((delivery,), Outcome.BEGUN)

    def _end_begun(self, delivery: Delivery) -> bool:
        """Report the end of a started task. Return False if it must be settled normally instead."""
        if delivery not in self._begun:
            return False
        self._begun.discard(delivery)
        self.core.consuming.end(delivery)
        return True

    def _note_acks(self) -> None:
        """Record the acknowledgements that the core no longer tracks, which are confirmed."""
        if not self._acking or self.core.error is not None:
            return
        acking, self._acking = self._acking, []
        for each in acking:
            settling, id, payload = each
            if id in settling:
                self._acking.append(each)
            else:
                self.history.acked.add(payload)

    # --- link -----------------------------------------------------------------------------

    def has(self, identity: bytes) -> bool:
        """Return whether `identity` is the client's current connection."""
        return identity == self._identity

    def cut(self, identity: bytes) -> None:
        """Break the link with this identity. Both ends detect it at their next check."""
        if identity == self._identity:
            self._identity = b""
            self._node = None

    def receive(self, identity: bytes, frame: bytes) -> None:
        """Process a frame from the node."""
        if identity != self._identity or self.stopped:
            return
        self._heard_ms = self._world.now
        answers: list[AnyAnswer] = decode_answers(frame)
        self.core.receive(answers)
        core = self.core
        self._consume_declared()
        self._note_acks()
        while core.consuming.events.queue:
            event = core.consuming.events.queue.popleft()
            if isinstance(event, Delivery):
                self._record(event)
                self._check_order(event)
                hold_ms = self._chance.uniform(1, self.hold_ms)
                self._maybe_begin(event)
                self._world.after(hold_ms, lambda event=event: self._process(core, event))  # type: ignore[misc]
        self._transmit()

    def _record(self, delivery: Delivery) -> None:
        payload, history = self._name_of(delivery), self.history
        message = delivery.message
        history.delivered.setdefault(payload, []).append((message.id, message.count))
        if payload in history.acked:
            text = f"{payload!r} was delivered after its ack was confirmed"
            history.faults.append(("no delivery after a confirmed ack", text))
        if payload not in history.published:
            history.faults.append(
                ("only published messages are delivered", f"{payload!r} was never published")
            )

    def _check_order(self, delivery: Delivery) -> None:
        of, token = (delivery.consumer, delivery.checkouts), delivery.token
        if token < self._newest.get(of, 0):
            what = f"{delivery.payload!r}, which entry {token} handed out"
            text = f"{self.name} got {what}, after one of entry {self._newest[of]}"
            self.history.faults.append(("deliveries come in the order of the log", text))
        self._newest[of] = token

    def _keep_link(self) -> None:
        now, core, node = self._world.now, self.core, self._node
        lost = (
            node is None
            or node.engine is None
            or core.denied is not None
            or now - self._heard_ms > SILENCE_MS
            or (not core.in_service and now - self._connected_ms > HELLO_TIMEOUT_MS)
            or not core.serving
        )
        nearer = self._nodes.get(core.nearer.rpartition(":")[0])
        if not lost and (nearer is None or nearer.engine is None):
            return
        core.link_lost()
        self._links += 1
        self._identity = f"{self.name}-{self._links}".encode()
        if lost or nearer is None:
            nearer = self._nodes[self._chance.choice(sorted(self._nodes))]
        else:
            self.moves += 1
        self._node = nearer
        self._heard_ms = self._connected_ms = now
        if self._node.connect(self, self._identity):
            self._transmit_operations([core.hello()])
        else:
            self._node = None

    def _transmit(self) -> None:
        self.core.finish_turn()
        while operations := self.core.take(int(self._world.now)):
            self._transmit_operations(operations)

    def _transmit_operations(self, operations: list[AnyOperation]) -> None:
        node, identity = self._node, self._identity
        if node is None:
            return
        frame = encode_operations(self.core.floor, operations)

        def deliver() -> None:
            if node.clients.get(identity) is self:
                node.take(lambda engine: engine.client_frame(identity, frame))

        self._network.send(self.name, node.name, deliver, lambda: self.cut(identity))


class _ConsumeCallback:
    """Callback that records a violation if consuming from a declared queue is rejected."""

    def __init__(self, history: History, queue: str, call: Call) -> None:
        self._history, self._queue, self._call = history, queue, call

    def set(self) -> None:
        error: RaftMQError | None = self._call.error
        if error is not None and not isinstance(error, SessionExpired):
            text = f"a consumer of {self._queue} is refused: {error}"
            self._history.faults.append(("declared queues exist", text))


class ConfirmCallback:
    """Callback that records the result of a publish."""

    def __init__(self, history: History, payload: bytes, call: Call) -> None:
        self._history, self._payload, self._call = history, payload, call

    def set(self) -> None:
        error: RaftMQError | None = self._call.error
        if isinstance(error, StorageFull):
            self._history.rejected.add(self._payload)
        if error is not None:
            return
        history, payload = self._history, self._payload
        history.confirmed.add(payload)
        if not any(payload in book.payloads for book in history.books.values()):
            text = f"{payload!r} is confirmed, and no node has applied it"
            history.faults.append(("conservation", text))
