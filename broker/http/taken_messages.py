"""HTTP handlers that publish, fetch and acknowledge messages.

Each fetched message comes with a receipt, which the client sends back to acknowledge or return it.
"""

import asyncio
import secrets
from base64 import b64encode
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import time
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.client import Delivery, Outcome
from broker.client.aio import ASYNC_WAITS
from broker.client.queues.consuming import ConsumerManager
from broker.client.queues.deliveries import FETCH_CONSUMER_ID, Consumer
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.errors import (
    Code,
    DeadlineExceeded,
    NotFound,
    RaftMQError,
    Refused,
)
from broker.http.client_pool import UserClient
from broker.http.new_messages import NewMessage, RoutedMessage, call_operation, publish_message
from broker.http.responses import BadRequest
from broker.protocol import DeclareQueue, content_of

KEEP_S: Final = 60.0
KEEP_S_MAX: Final = 12 * 3600.0
WAIT_S_MAX: Final = 20.0
TAKEN_MAX: Final = 100
"""Maximum number of messages fetched per request."""
UNSETTLED_MAX: Final = 100_000
UNSETTLED_BYTES_MAX: Final = 256 << 20
"""Limits on the number and total size of unacknowledged messages fetched through one node.

Further fetches are rejected.
"""
POLL_S: Final = (0.05, 1.0)
"""Initial and maximum polling interval in seconds while a request waits for a message."""
SETTLED_S: Final = 0.002


class Taking(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options for fetching messages."""

    max: Annotated[int, Meta(ge=1, le=TAKEN_MAX)] = 1
    keep: Annotated[float, Meta(gt=0, le=KEEP_S_MAX)] = KEEP_S
    """Visibility timeout: seconds until an unacknowledged message is requeued."""
    wait: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = 0.0
    """Seconds to wait for the first message."""


class TakenMessage(msgspec.Struct, frozen=True, kw_only=True):
    """A fetched message that awaits acknowledgement."""

    receipt: str  #: handle used to acknowledge, return or keep the message
    id: int
    deliveries: int  #: delivery count; above 1, the message may already have been processed
    token: int  #: fencing token, higher than that of any earlier delivery of the message
    exchange: str
    routing_key: str
    priority: int
    headers: dict[str, Any]
    properties: dict[str, Any]
    body: str | None
    base64: str | None  #: replaces `body` for binary data


class TakenMessages(msgspec.Struct, frozen=True):
    """The fetched messages. The list is empty if none were available."""

    messages: list[TakenMessage]


ReceiptText = Annotated[str, Meta(min_length=1, max_length=400)]
ONE_RECEIPT: Final = "Send either receipt or receipts."


class Receipt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The receipt of a fetched message."""

    receipt: ReceiptText


class ReceiptChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The receipts of one or more fetched messages."""

    receipt: ReceiptText | None = None
    receipts: Annotated[tuple[ReceiptText, ...], Meta(max_length=TAKEN_MAX)] = ()
    """Replaces `receipt` for a batch of messages."""


class Returned(ReceiptChoice, frozen=True, forbid_unknown_fields=True):
    """The receipts of messages to requeue or dead-letter."""

    dead: bool = False
    """Dead-letter the messages. They are deleted if the queue has no dead-letter exchange."""


class KeptReceipt(Receipt, frozen=True, forbid_unknown_fields=True):
    """A request to extend the visibility timeout of a message."""

    keep: Annotated[float, Meta(gt=0, le=KEEP_S_MAX)] = KEEP_S  #: new timeout, in seconds from now


class SettledView(DoneView, frozen=True):
    """The number of messages that were acknowledged or returned."""

    gone: list[str] = msgspec.field(default_factory=list)
    """Receipts that were no longer valid because their messages had already been requeued."""


async def fetch_message(client: UserClient, queue: str) -> Delivery | None:
    """Fetch one message, or None if there is none. The async equivalent of `Channel.get`."""
    io = await ASYNC_WAITS.io_thread(client, None)
    call = Call()
    fetcher = Consumer(FETCH_CONSUMER_ID, queue, None, "", ChannelWindow())
    io.submit(io.part(ConsumerManager).get, call, fetcher)
    try:
        delivery: Delivery | None = await ASYNC_WAITS.answer(io, call, client.timeout)
    except (DeadlineExceeded, asyncio.CancelledError) as error:
        gone = error if isinstance(error, DeadlineExceeded) else DeadlineExceeded("canceled")
        io.submit(io.part(ConsumerManager).abandon, call, gone)
        raise
    return delivery


async def settle_deliveries(
    client: UserClient, deliveries: Iterable[Delivery], outcome: Outcome
) -> list[Delivery]:
    """Acknowledge, requeue or dead-letter deliveries, and wait for the broker's confirmation.

    Return the deliveries that were settled, excluding any that had already been requeued.
    """
    io = client.io_thread(0)
    held = [each for each in deliveries if each.checkouts.held.get(each.message.id) is each]
    io.submit(io.part(ConsumerManager).settle, tuple(held), int(outcome))
    ends = time() + client.timeout
    waits = held
    while waits := [each for each in waits if _is_unsettled(each)]:
        io.check()
        if time() > ends:
            raise DeadlineExceeded("timed out; the messages may or may not have been settled")
        await asyncio.sleep(SETTLED_S)
    return [each for each in held if not each.checkouts.lost]


def _is_unsettled(delivery: Delivery) -> bool:
    checkouts, id = delivery.checkouts, delivery.message.id
    return checkouts.held.get(id) is delivery or id in checkouts.settling


@dataclass(slots=True, eq=False)
class _InFlightMessage:
    """A message in flight to an HTTP client."""

    client: UserClient
    delivery: Delivery
    timer: asyncio.TimerHandle | None = None


class MessageHandlers:
    """Publishes messages and tracks those that HTTP clients have not yet acknowledged.

    Use only on the event loop.
    """

    def __init__(
        self, node: Callable[[], str], record_usage: Callable[[str, int, int], None]
    ) -> None:
        """Start with no messages in flight. `node` returns this node's name."""
        self._node, self._record_usage = node, record_usage
        self._taken: dict[str, _InFlightMessage] = {}
        self._bytes = 0

    async def publish(self, client: UserClient, name: str, body: NewMessage) -> DoneView:
        """Publish a message to a queue."""
        await publish_message(client, body, "", name)
        return DoneView()

    async def publish_to(self, client: UserClient, name: str, body: RoutedMessage) -> DoneView:
        """Publish a message to an exchange."""
        await publish_message(client, body, name, body.routing_key)
        return DoneView()

    async def take(self, client: UserClient, name: str, body: Taking) -> TakenMessages:
        """Fetch messages from a queue.

        With `wait`, the request blocks until the first message is available.
        """
        messages: list[TakenMessage] = []
        try:
            await self._take(client, name, body, messages)
        except asyncio.CancelledError:  # the client disconnected, so requeue its messages
            for message in messages:
                self._expire(message.receipt)
            raise
        except RaftMQError:
            if not messages:
                raise
        return TakenMessages(messages)

    async def _take(
        self, client: UserClient, name: str, body: Taking, messages: list[TakenMessage]
    ) -> None:
        loop = asyncio.get_running_loop()
        ends, pause = loop.time() + body.wait, POLL_S[0]
        while len(messages) < body.max:
            if len(self._taken) >= UNSETTLED_MAX or self._bytes >= UNSETTLED_BYTES_MAX:
                text = "too many unacknowledged messages on this node: acknowledge some first"
                raise Refused(text, Code.RESOURCE_EXHAUSTED)
            delivery = await fetch_message(client, name)
            if delivery is not None:
                messages.append(self._track(client, delivery, body.keep))
            elif messages or loop.time() >= ends:
                break
            else:
                pause = await _wait_for_messages(client, name, ends, pause)

    async def ack(self, client: UserClient, name: str, body: ReceiptChoice) -> SettledView:
        """Acknowledge messages, removing them from the queue."""
        return await self._settle(client, name, body, Outcome.ACK)

    async def return_messages(self, client: UserClient, name: str, body: Returned) -> SettledView:
        """Requeue or dead-letter fetched messages."""
        return await self._settle(
            client, name, body, Outcome.DROP if body.dead else Outcome.REQUEUE
        )

    async def keep(self, client: UserClient, name: str, body: KeptReceipt) -> DoneView:
        """Extend the visibility timeout of a fetched message."""
        taken = self._find(client, name, body.receipt)
        self._restart_timer(body.receipt, taken, body.keep)
        return DoneView()

    def _track(self, client: UserClient, delivery: Delivery, keep_s: float) -> TakenMessage:
        receipt = f"{self._node()}.{secrets.token_urlsafe(16)}"
        taken = self._taken[receipt] = _InFlightMessage(client, delivery)
        client.holding += 1
        self._add_bytes(len(delivery.payload))
        self._restart_timer(receipt, taken, keep_s)
        return _message_view(receipt, delivery)

    def _add_bytes(self, size: int) -> None:
        self._bytes += size
        self._record_usage("http_messages", len(self._taken), UNSETTLED_MAX)
        self._record_usage("http_message_bytes", self._bytes, UNSETTLED_BYTES_MAX)

    def _restart_timer(self, receipt: str, taken: _InFlightMessage, keep_s: float) -> None:
        if taken.timer is not None:
            taken.timer.cancel()
        loop = asyncio.get_running_loop()
        taken.timer = loop.call_later(keep_s, self._expire, receipt)

    def _expire(self, receipt: str) -> None:
        taken = self._drop(receipt)
        if taken is not None and taken.client.error is None and taken.client.is_open:
            io = taken.client.io_thread(0)
            io.submit(io.part(ConsumerManager).settle, (taken.delivery,), int(Outcome.REQUEUE))

    def _drop(self, receipt: str) -> _InFlightMessage | None:
        taken = self._taken.pop(receipt, None)
        if taken is not None:
            taken.client.holding -= 1
            self._add_bytes(-len(taken.delivery.payload))
            if taken.timer is not None:
                taken.timer.cancel()
        return taken

    def _find(self, client: UserClient, name: str, receipt: str) -> _InFlightMessage:
        taken = self._taken.get(receipt)
        node, own = receipt.rpartition(".")[0], self._node()
        if taken is None and node and node != own:
            text = f"receipt: issued by node {node}, but this is {own}: send the request to {node}"
            raise Refused(text, Code.PRECONDITION_FAILED)
        vhost = client.address.vhost
        if (
            taken is None
            or taken.client.error is not None
            or (taken.client.address.vhost, taken.delivery.queue) != (vhost, name)
        ):
            raise _invalid_receipt(name)
        return taken

    async def _settle(
        self, client: UserClient, name: str, body: ReceiptChoice, outcome: Outcome
    ) -> SettledView:
        if (body.receipt is None) != bool(body.receipts):
            raise BadRequest("receipt, receipts: send exactly one of them")
        receipts = dict.fromkeys(body.receipts or (body.receipt or "",))
        found: dict[str, _InFlightMessage] = {}
        for receipt in receipts:
            try:
                found[receipt] = self._find(client, name, receipt)
            except NotFound:  # other errors, such as another node's receipt, abort the batch
                continue
        by_client: dict[UserClient, list[Delivery]] = {}
        for taken in found.values():
            by_client.setdefault(taken.client, []).append(taken.delivery)
        done: list[Delivery] = []
        for owner, deliveries in by_client.items():
            done += await settle_deliveries(owner, deliveries, outcome)
        settled_now = set(map(id, done))
        gone = [r for r in receipts if r not in found or id(found[r].delivery) not in settled_now]
        for receipt in found:
            self._drop(receipt)
        if gone and not body.receipts:
            raise _invalid_receipt(name)
        return SettledView(len(done), gone)


def _invalid_receipt(queue: str) -> NotFound:
    text = f"receipt: not valid for queue '{queue}'; the message may already have been requeued"
    return NotFound(text)


async def _wait_for_messages(client: UserClient, queue: str, ends: float, pause: float) -> float:
    """Poll until the queue has messages or time runs out. Return the next polling interval."""
    loop = asyncio.get_running_loop()
    while (left := ends - loop.time()) > 0:
        await asyncio.sleep(min(pause, left))
        pause = min(2 * pause, POLL_S[1])
        # A passive declare is a read, so polling adds no Raft log entries.
        _, ready, _ = await call_operation(
            client, lambda seq: DeclareQueue(seq, queue, passive=True)
        )
        if ready:
            return POLL_S[0]
    return pause


def _message_view(receipt: str, delivery: Delivery) -> TakenMessage:
    content = content_of(delivery.payload)
    body = coded = None
    try:
        body = content.body.decode()
    except UnicodeDecodeError:
        coded = b64encode(content.body).decode()
    return TakenMessage(
        receipt=receipt,
        id=delivery.message.id,
        deliveries=delivery.count,
        token=delivery.token,
        exchange=delivery.exchange,
        routing_key=delivery.routing_key,
        priority=delivery.priority,
        headers=content.headers,
        properties=content.properties,
        body=body,
        base64=coded,
    )
