"""Messages that are encoded and delivered without a broker."""

from typing import Any

from broker.client import Delivery
from broker.client.queues.deliveries import Consumer, QueueCheckouts
from broker.client.queues.prefetch import ChannelWindow
from broker.protocol import MessageDelivery
from kombu_transport.message import Message, encode_message, to_content


def delivered(payload: bytes, channel: Any = None, info: dict[str, Any] | None = None) -> Message:
    """Return the message that a consumer would receive for `payload`."""
    answer = MessageDelivery(0, 1, 1, 1, 1, 1, "", "q", 0, payload)
    consumer = Consumer(1, "q", None, "tag", ChannelWindow())
    return Message(channel, Delivery(consumer, QueueCheckouts(0, 1), answer), 1, info or {})


def round_trip(body: Any, headers: dict[str, Any] | None = None, **properties: Any) -> Message:
    """Encode a message as if published, and return it as delivered."""
    content = to_content(body, 0, None, None, headers, properties)
    return delivered(encode_message(content)[2])
