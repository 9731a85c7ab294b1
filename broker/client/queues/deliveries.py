"""The data of a consuming session: its shards, queues, consumers and deliveries.

    ShardView  --1:n-->  QueueCheckouts  --1:n-->  Delivery (held by the application)
    Channel    --1:n-->  Consumer   --n:1-->  QueueCheckouts (known once the broker has replied)

The queues of a shard and the messages in them are kept by their ids.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from broker.client.queues.prefetch import ChannelWindow, ConsumerCredit
from broker.client.session.calls import Call
from broker.protocol import Content, Fetched, MessageDelivery, decode_content
from broker.wire.commands import Outcome
from broker.wire.queues import Ending

SETTLED_MS = 5
"""How long an acknowledgement of a fast consumer may wait for the next one."""
ENDED_MS = 10
"""How long the end of a task that had begun may wait for other settlements."""
AHEAD_BYTES_MAX = 16 << 10
"""Larger messages are not read ahead."""

NO_ACK_WINDOW = 1_000
"""Most messages that a queue sends in advance to a consumer without acknowledgements."""

FETCHER = 0
"""The consumer id for fetching single messages; the ids of real consumers begin with 1."""


@dataclass(slots=True, eq=False)
class QueueCheckouts:
    """The messages of one queue that this session holds or is settling."""

    shard: int
    queue: int
    held: dict[int, Delivery] = field(default_factory=dict)  #: by message id
    settling: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Messages whose settlement is not confirmed yet, by id: (outcome, delivery count)."""
    doubtful: set[int] = field(default_factory=set)
    """Messages that came again before their release was confirmed: perhaps new deliveries."""
    lost: bool = False  #: the queue's messages were lost with its node


class Queues(dict[int, QueueCheckouts]):
    """The queues of one shard by id. An unknown queue is added when it is looked up."""

    __slots__ = ("_shard",)

    def __init__(self, shard: int) -> None:
        self._shard = shard

    def __missing__(self, queue: int) -> QueueCheckouts:
        checkouts = self[queue] = QueueCheckouts(self._shard, queue)
        return checkouts


@dataclass(slots=True, eq=False)
class ShardView:
    """A shard as this session knows it. Deliveries with a term below `term` are not valid."""

    number: int
    queues: Queues
    term: int = 0
    held_seq: int = 0  #: the number of the unanswered `AttachSession`; 0: none
    gap: bool = False  #: deliveries may be lost; the answer to `AttachSession` closes the gap
    behind: dict[tuple[int, int], MessageDelivery] = field(default_factory=dict)
    """Deliveries that came after the gap, by queue and message id, also those in doubt."""

    @property
    def doubtful(self) -> bool:
        """Whether a delivery is in doubt: it may be new, or a duplicate."""
        return any(checkouts.doubtful for checkouts in self.queues.values())

    def kept_back(self) -> list[Delivery]:
        """The deliveries that wait for the gap to close, in the order in which they were sent."""
        found = []
        for message in sorted(self.behind.values(), key=lambda message: message.token):
            checkouts = self.queues.get(message.queue)
            delivery = checkouts.held.get(message.id) if checkouts is not None else None
            if delivery is not None and delivery.message is message:
                found.append(delivery)
        return found


class ShardViews(dict[int, ShardView]):
    """The shards by number. An unknown shard is added when it is looked up."""

    def __missing__(self, shard: int) -> ShardView:
        view = self[shard] = ShardView(shard, Queues(shard))
        return view


@dataclass(slots=True, eq=False)
class Consumer:
    """A consumer of one queue. `Channel.consume` starts it, and `Channel.cancel` ends it.

    `on_delivery` and `on_cancel` are functions of the application. The client calls them only in
    `Client.dispatch`.
    """

    id: int
    queue: str
    channel: Any  #: the `Channel` that started it; None in a session without a client
    tag: str
    window: ChannelWindow
    no_ack: bool = False
    exclusive: bool = False
    priority: int = 0
    arguments: dict[str, Any] | None = None
    on_delivery: Callable[[Delivery], object] | None = None
    on_cancel: Callable[[Consumer], object] | None = None

    # Only the session uses the fields below.
    checkouts: QueueCheckouts | None = None
    credit: ConsumerCredit | None = None
    window_seq: int = 0  #: the number of the unanswered `CreditConsumer`; 0: none
    deaf: bool = False  #: the session releases deliveries that still come
    cancel: Call | None = (
        None  #: the application's `cancel`; sent once the consumer's shard is known
    )


class Delivery:
    """A message that the application has received and must settle.

    Settle it once, with `ack`, `reject` or `requeue`, from any thread. Further settlements are
    ignored. Messages of a `no_ack` consumer are settled already.
    """

    __slots__ = ("_content", "checkouts", "consumer", "end", "message")

    def __init__(
        self, consumer: Consumer, checkouts: QueueCheckouts, message: MessageDelivery | Fetched
    ) -> None:
        self.consumer = consumer
        self.checkouts = checkouts
        self.message = message
        self.end = b""  #: an encoded `TaskEnd`, which goes to the broker with the settlement
        self._content: Content | None = None

    @property
    def hand(self) -> QueueCheckouts:
        """The earlier name of `checkouts`."""
        return self.checkouts

    @property
    def queue(self) -> str:
        """The queue from which the message came."""
        return self.consumer.queue

    @property
    def exchange(self) -> str:
        return self.message.exchange

    @property
    def routing_key(self) -> str:
        return self.message.routing_key

    @property
    def priority(self) -> int:
        return self.message.priority

    @property
    def count(self) -> int:
        """How often the message has been delivered, including this time."""
        return self.message.count

    @property
    def redelivered(self) -> bool:
        """Whether the message was delivered before."""
        return self.message.count > 1

    @property
    def revoked(self) -> bool:
        """Whether the message's task is not to run, but somebody has to report its end.

        It was revoked while the message waited, or `is_lost`.
        """
        return self.message.revoked

    @property
    def is_lost(self) -> bool:
        """Whether a worker went away while it ran the message's task."""
        return self.message.ending == Ending.LOST

    @property
    def early(self) -> bool:
        """Whether somebody made the message ready before the time for which it was scheduled."""
        return self.message.early

    @property
    def ready(self) -> int | None:
        """How many ready messages the queue still had, if `get` fetched this one; else None."""
        return self.message.ready if isinstance(self.message, Fetched) else None

    @property
    def payload(self) -> bytes:
        """The payload's bytes, as they were published."""
        return self.message.payload

    @property
    def content(self) -> Content:
        """The decoded payload. Raise `ProtocolError` if the payload is no `Content`."""
        if self._content is None:
            self._content = decode_content(self.message.payload)
        return self._content

    @property
    def token(self) -> int:
        """A fencing token: greater than the tokens of all earlier deliveries of the message.

        A resource that checks the token refuses a smaller one than it has seen for the message. So
        an earlier holder of the message can change nothing there. The token stays the same for as
        long as this session holds the message.
        """
        return self.message.token

    def ack(self) -> None:
        """Acknowledge the message: the broker removes it."""
        self._settle(Outcome.ACK)

    def reject(self) -> None:
        """Reject the message: the broker does not deliver it again."""
        self._settle(Outcome.DROP)

    def requeue(self) -> None:
        """Return the message to its place in the queue: the broker delivers it again."""
        self._settle(Outcome.REQUEUE)

    def _settle(self, outcome: Outcome) -> None:
        channel = self.consumer.channel
        assert channel is not None, "only a session core without a client has no channels"
        channel.settle((self,), outcome)

    def __repr__(self) -> str:
        return f"<Delivery {self.message.id} of {self.queue!r}, count {self.count}>"


@dataclass(slots=True, frozen=True)
class ConsumerCancelled:
    """An event: the broker has ended a consumer, because its queue no longer exists."""

    consumer: Consumer
