"""Real shard state machines behind a `ClientCore`, over a network that the test controls.

Each shard is a `ShardMachine`. The model of the client's node only translates operations and
effects, and reproduces the node's ordering: confirms come last in a frame.

    core --operations--> to[shard] --(applied)--> back[shard] --frames--> core

Losing a leader drops the messages in transit to and from its shard and sends `Resync` in a new
term. Losing the link drops all messages in transit, and the client sends `Hello` again.
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Consumer, Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.protocol import (
    AnyAnswer,
    AnyOperation,
    AttachSession,
    Cancel,
    Cancelled,
    Confirmed,
    Consume,
    CreditConsumer,
    Fetched,
    FetchMessage,
    MessageDelivery,
    Publish,
    RefusedAnswer,
    Replied,
    Resync,
    SettleMessages,
    Welcome,
    decode_answers,
    decode_operations,
    encode_answer,
    encode_operations,
    join_answers,
)
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as cmd
from broker.wire import effects as fx
from broker.wire.commands import QueueFlag, command_id
from broker.wire.features import Release

SESSION = 7


@dataclass
class Shard:
    number: int
    machine: ShardMachine
    term: int = 1
    index: int = 0
    bodies: dict[int, cmd.Enqueue] = field(default_factory=dict)
    to: deque[cmd.AnyCommand] = field(default_factory=deque)
    back: deque[AnyAnswer] = field(default_factory=deque)

    def apply(self, count: int) -> None:
        taken = [self.to.popleft() for _ in range(min(count, len(self.to)))]
        if not taken:
            return
        self.index += 1
        for offset, command in enumerate(taken):
            if isinstance(command, cmd.Enqueue):
                self.bodies[command_id(self.index, offset)] = command
        for effect in self.machine.apply(self.index, self.index, taken):
            self.back.append(self.answer(effect))

    def answer(self, effect: Any) -> AnyAnswer:
        match effect:
            case fx.Confirm():
                return Confirmed((effect.seq,))
            case fx.Reply():
                return Replied(effect.seq, effect.value)
            case fx.Refuse():
                return RefusedAnswer(effect.seq, effect.code, effect.text)
            case fx.ConsumerEnded():
                return Cancelled(effect.consumer)
            case fx.Deliver():
                body = self.bodies[effect.id]
                queues = self.machine[QueueMachine].view
                has_backlog, may_buffer = queues.read_ahead_hints(effect.queue, effect.id)
                return MessageDelivery(
                    self.number,
                    self.term,
                    effect.consumer,
                    effect.queue,
                    effect.id,
                    effect.count,
                    body.exchange,
                    body.routing_key,
                    body.priority,
                    body.payload,
                    effect.token,
                    has_backlog=has_backlog,
                    may_buffer=may_buffer,
                    may_mark=self.machine.features >= Release.V0_6,
                )
            case fx.MessageFetched():
                body = self.bodies[effect.id]
                return Fetched(
                    effect.seq,
                    self.number,
                    effect.queue,
                    effect.id,
                    effect.count,
                    effect.ready,
                    body.exchange,
                    body.routing_key,
                    body.priority,
                    body.payload,
                )
            case _:
                raise AssertionError(effect)


class Broker:
    """A client core with one channel, and one queue (q0, q1, ...) on each shard."""

    def __init__(self, shards: int, prefetch: int) -> None:
        self.now_ms = 0
        self.shards = [Shard(n, self._machine(n + 1)) for n in range(shards)]
        for shard in self.shards:
            shard.to.append(cmd.QueueCreate(self.uid(shard.number), int(QueueFlag.DURABLE), None))
            shard.apply(1)
        self.core = ClientCore(token=b"t", lease_clock=lambda: self.now_ms)
        self.window = ChannelWindow()
        self.core.consuming.set_prefetch(self.window, prefetch)
        self.consumers: list[Consumer] = []
        self.inbox: deque[Delivery] = deque()
        self.hands: list[Delivery] = []
        self.seen: Counter[bytes] = Counter()  #: deliveries of each payload to the application
        self.requeued: Counter[bytes] = Counter()
        self.newest: dict[Consumer, int] = {}  #: token of each consumer's latest delivery
        self.published = 0
        self.confirmed: list[tuple[bytes, Call]] = []
        self.connect()

    @staticmethod
    def _machine(number: int) -> ShardMachine:
        return ShardMachine(
            MACHINES, shard=number, shards=8, limits=Limits(), place=lambda vhost, name: 1
        )

    @staticmethod
    def uid(number: int) -> int:
        return 1000 + number

    def connect(self) -> None:
        decode_operations(encode_operations(self.core.floor, [self.core.hello()]))
        welcome = Welcome(SESSION, b"t", 1, "n", 1, 5000, 1 << 20, [])
        self.core.receive([welcome])

    # --- the application ------------------------------------------------------------------

    def consume(self, number: int) -> None:
        consumer = Consumer(len(self.consumers) + 1, f"q{number}", None, "", self.window)
        self.consumers.append(consumer)
        self.core.consuming.consume(Call(), consumer)

    def cancel(self, which: int) -> None:
        if self.consumers:
            self.core.consuming.cancel(Call(), self.consumers[which % len(self.consumers)])

    def publish(self, number: int, priority: int = 0, size: int = 0) -> None:
        call, payload = Call(), (b"%d" % self.published).ljust(size)
        self.published += 1
        self.core.publish(call, "", f"q{number}", False, priority, None, payload)
        self.confirmed.append((payload, call))

    def take_events(self) -> None:
        events = self.core.consuming.events.queue
        while events:
            event = events.popleft()
            if isinstance(event, Delivery):
                self.hands.append(event)
                payload = event.payload
                self.seen[payload] += 1
                assert self.seen[payload] <= 1 + self.requeued[payload], (
                    f"{payload!r} arrived twice"
                )
                token = event.token
                assert token >= self.newest.get(event.consumer, 0), f"{payload!r} is out of order"
                self.newest[event.consumer] = token
        assert len(self.hands) <= self.window.limit

    def settle(self, which: int, outcome: int) -> None:
        if self.hands:
            delivery = self.hands.pop(which % len(self.hands))
            if outcome != cmd.Outcome.ACK:
                self.requeued[delivery.payload] += 1
            self.core.consuming.settle((delivery,), outcome)

    # --- the network ----------------------------------------------------------------------

    def turn(self) -> None:
        """Run one client loop iteration and route its operations to the shards."""
        self.core.finish_turn()
        while operations := self.core.take(self.now_ms):
            frame = decode_operations(encode_operations(self.core.floor, operations))
            for op in frame.operations:
                self.route(frame.floor, op)

    def route(self, floor: int, op: AnyOperation) -> None:
        number: int
        command: cmd.AnyCommand
        match op:
            case Publish():
                number = int(op.routing_key[1:])
                uids = (self.uid(number),)
                command = cmd.Enqueue(
                    SESSION, op.seq, floor, uids, "", op.routing_key, op.priority, None, op.payload
                )
            case Consume():
                number = int(op.queue[1:])
                command = cmd.Subscribe(
                    SESSION, op.seq, floor, op.consumer, self.uid(number), op.window
                )
            case FetchMessage():
                number = int(op.queue[1:])
                command = cmd.Fetch(SESSION, op.seq, floor, self.uid(number))
            case Cancel():
                number = op.shard - 1
                command = cmd.Unsubscribe(SESSION, op.seq, floor, op.consumer)
            case CreditConsumer():
                number = op.shard - 1
                command = cmd.Credit(SESSION, op.seq, floor, op.consumer, op.window)
            case SettleMessages():
                number = op.shard - 1
                command = cmd.Settle(SESSION, op.seq, floor, op.queue, op.outcome, op.ids)
            case AttachSession():
                number = op.shard - 1
                command = cmd.Attach(SESSION, op.seq, floor, op.held, op.consumers)
            case _:
                raise AssertionError(op)
        self.shards[number].to.append(command)

    def deliver_replies(self, number: int, count: int) -> None:
        """Deliver a frame with up to `count` replies from one shard to the client."""
        back = self.shards[number].back
        answers = [back.popleft() for _ in range(min(count, len(back)))]
        rest = [answer for answer in answers if not isinstance(answer, Confirmed)]
        confirms = tuple(
            seq for answer in answers if isinstance(answer, Confirmed) for seq in answer.seqs
        )
        if confirms:
            rest.append(Confirmed(confirms))
        numbered = [self._numbered(answer, number) for answer in rest]
        if numbered:
            self.core.receive(decode_answers(join_answers(map(encode_answer, numbered))))

    @staticmethod
    def _numbered(answer: AnyAnswer, number: int) -> AnyAnswer:
        """Set the shard number in a delivery to the 1-based number that its machine uses."""
        if isinstance(answer, MessageDelivery):
            fields = [getattr(answer, name) for name in MessageDelivery.__struct_fields__]
            fields[0] = number + 1
            return MessageDelivery(*fields)
        if isinstance(answer, Fetched):
            fields = [getattr(answer, name) for name in Fetched.__struct_fields__]
            fields[1] = number + 1
            return Fetched(*fields)
        return answer

    def cancel_at_broker(self, which: int) -> None:
        """Unsubscribe a consumer so that `ConsumerManager` learns of it only from the shard."""
        consumer = self.consumers[which % len(self.consumers)]
        if consumer.checkouts is not None:
            shard = self.shards[consumer.checkouts.shard - 1]
            self.core.sender.send(lambda seq: Cancel(seq, shard.number + 1, consumer.id))
            shard.back.append(Cancelled(consumer.id))

    def lose_leader(self, number: int) -> None:
        shard = self.shards[number]
        shard.to.clear()
        shard.back.clear()
        shard.term += 1
        self.core.receive([Resync(number + 1, shard.term)])

    def lose_commands(self, number: int) -> None:
        """Silently drop the commands in transit, so that only a timed retry recovers them."""
        self.shards[number].to.clear()

    def lose_link(self) -> None:
        for shard in self.shards:
            shard.to.clear()
            shard.back.clear()
        self.core.link_lost()
        self.connect()

    def settle_down(self) -> None:
        """Run until no message is in transit and every request is answered."""
        for _ in range(1000):
            self.turn()
            for shard in self.shards:
                shard.apply(1000)
                self.deliver_replies(shard.number, 1000)
            self.take_events()
            self.core.finish_turn()
            if not self.core.unanswered:
                if not self.core.sender.has_unsent() and not any(
                    s.to or s.back for s in self.shards
                ):
                    return
            else:
                self.now_ms += 500
        raise AssertionError("the session never becomes idle")
