"""What clients and nodes say to each other: frames, operations and answers.

A frame is one ZeroMQ message part:

    client -> node   0x01, msgpack [floor, [operation, ...]]
    node -> client   0x01, msgpack [answer, ...]

The first byte is the protocol's version. A client speaks to one node over a DEALER socket;
its first operation on every new link is `Hello`. Every operation with a `seq` is repeated
by the client until it is answered (`Confirmed`, `Replied`, `RefusedAnswer`, `Fetched`), and is done
once however often it is repeated. `floor` is the lowest seq that is not answered yet.

Numbers of operations and answers are part of the protocol: never reuse one, add fields only
at the end and with a default. docs/internals/protocol.md has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Final, TypeAlias, get_args

import msgspec

from broker.wire.access import *
from broker.wire.base import *
from broker.wire.cache import *
from broker.wire.commands import AnyAnswer as AnyAnswer
from broker.wire.keys import *
from broker.wire.locks import *
from broker.wire.metadata import *
from broker.wire.nesting import IS_UNLIMITED, LEVELS_MAX, refuse_deep
from broker.wire.plain_values import encode_subclass
from broker.wire.queues import *
from broker.wire.results import *
from broker.wire.tasks import *

VERSION = 1
_VERSION_BYTE = bytes([VERSION])

# Earlier names, for programs that use them.
Get = FetchMessage
Delivery = MessageDelivery
SetWindow = CreditConsumer
Held = AttachSession

OPERATIONS_MAX: Final = 16_384
"""What one frame may list. It is decoded in one go: meanwhile a node hears nobody, and must not be
taken for dead."""

_UNDECODABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
UNENCODABLE = (TypeError, ValueError, OverflowError, RecursionError)
"""What encoding raises for values that cannot be sent: of a wrong type, texts with half a
surrogate pair, numbers of more than 64 bits, and what is nested too deep."""


class ProtocolError(ValueError):
    """These bytes are not a frame of this protocol version."""


_OnQueues: TypeAlias = QueueOperation | KeyOperation | TaskOperation
ServiceOperation: TypeAlias = _OnQueues | ResultOperation | LocksOperation | CacheOperation
AnyOperation: TypeAlias = MetadataOperation | AccessOperation | ServiceOperation


__all__ = [
    *(kind.__name__ for kind in get_args(AnyOperation | AnyAnswer)),
    *("Operation", "OnCache", "OnLocks", "OnResult", "Answer", "AnyOperation", "AnyAnswer"),
    *("Arguments", "ClientFrame", "Content", "Cycle", "Ids", "Keys", "Pairs", "ProtocolError"),
    *("Delivery", "Get", "Held", "SetWindow"),
    *("HELD_MAX", "IDS_MAX", "KEYS_MAX", "OPERATIONS_MAX", "REQUESTS_MAX"),
    *("AWAITED", "UNENCODABLE", "VERSION", "MEMORY_SHARD", "VOLATILE_SHARD"),
    *("encode_operations", "decode_operations", "encode_answer", "join_answers", "decode_answers"),
    *("encode_content", "decode_content", "content_fault", "headers_of", "task_key"),
]


class ClientFrame(msgspec.Struct, frozen=True, array_like=True):
    floor: int
    operations: Annotated[list[AnyOperation], msgspec.Meta(max_length=OPERATIONS_MAX)]


_encoder = msgspec.msgpack.Encoder(enc_hook=encode_subclass)
_client_frame = msgspec.msgpack.Decoder(ClientFrame)
_answers: msgspec.msgpack.Decoder[list[AnyAnswer]] = msgspec.msgpack.Decoder(list[AnyAnswer])


def encode_operations(floor: int, operations: list[AnyOperation]) -> bytes:
    """One frame from client to node."""
    return _VERSION_BYTE + _encoder.encode(ClientFrame(floor, operations))


def decode_operations(frame: bytes) -> ClientFrame:
    """Raise `ProtocolError` for anything that is not such a frame."""
    try:
        return _client_frame.decode(_body(frame))
    except _UNDECODABLE as error:
        raise ProtocolError(str(error)) from error


def encode_answer(answer: AnyAnswer) -> bytes:
    """One answer; several make a frame with `join_answers`."""
    return _encoder.encode(answer)


def join_answers(answers: Iterable[bytes]) -> bytes:
    """One frame from node to client, of answers encoded before."""
    parts = list(answers)
    return b"".join((_VERSION_BYTE, b"\xdd", len(parts).to_bytes(4, "big"), *parts))


def decode_answers(frame: bytes) -> list[AnyAnswer]:
    """Raise `ProtocolError` for anything that is not such a frame."""
    try:
        return _answers.decode(_body(frame))
    except _UNDECODABLE as error:
        raise ProtocolError(str(error)) from error


def _body(frame: bytes) -> memoryview:
    if not frame or frame[0] != VERSION:
        version = frame[0] if frame else "none"
        raise ProtocolError(f"a frame of protocol version {version}, and this one is {VERSION}")
    return memoryview(frame)[1:]


class Content(msgspec.Struct, array_like=True):
    """A message as applications see it: the payload of `Publish`, opaque to the broker."""

    properties: dict[str, Any]  #: content_type, content_encoding, correlation_id, reply_to, ...
    headers: dict[str, Any]
    body: bytes


class _Parts(msgspec.Struct, array_like=True):
    """Of a `Content` all but the body, undecoded: only their sizes matter."""

    properties: msgspec.Raw
    headers: msgspec.Raw


class _Headed(msgspec.Struct, array_like=True):
    """Of a `Content` the headers alone: the body is not copied."""

    properties: msgspec.Raw
    headers: dict[str, Any]
    body: msgspec.Raw


_content = msgspec.msgpack.Decoder(Content)
_headed = msgspec.msgpack.Decoder(_Headed)
_parts = msgspec.msgpack.Decoder(_Parts)


def encode_content(content: Content) -> bytes:
    """Raise one of `UNENCODABLE` for values that are not plain data."""
    payload = _encoder.encode(content)
    if IS_UNLIMITED and len(payload) - len(content.body) > LEVELS_MAX:
        refuse_deep((content.properties, content.headers))
    return payload


def decode_content(payload: bytes) -> Content:
    """Raise `ProtocolError` when the payload was not made by `encode_content`."""
    try:
        return _content.decode(payload)
    except _UNDECODABLE as error:
        raise ProtocolError(str(error)) from error


def content_fault(payload: bytes, body_bytes_max: int, header_bytes_max: int) -> str:
    """What of a message is too large, and which limit says so; "" for nothing.

    A payload that is no `Content` is all body.
    """
    size = len(payload)
    if size <= min(body_bytes_max, header_bytes_max):
        return ""  # nearly all
    try:
        parts = _parts.decode(payload)
    except _UNDECODABLE:
        pass
    else:
        head = len(parts.properties) + len(parts.headers)
        if head > header_bytes_max:
            field, length = "headers", len(parts.headers)
            if len(parts.properties) > length:
                field, length = "properties", len(parts.properties)
            limit = f"with the other fields {header_bytes_max} are allowed (header_bytes_max)"
            return f"{field} of the message have {length} bytes; {limit}"
        # Before the fields there is a byte, before the body one and its length in 1, 2 or 4.
        rest = size - head - 2
        size = rest - (1 if rest <= 0x100 else 2 if rest <= 0x10001 else 4)
    if size > body_bytes_max:
        limit = f"the limit is {body_bytes_max} (body_bytes_max)"
        return f"the body of the message has {size} bytes; {limit}"
    return ""


def headers_of(payload: bytes) -> dict[str, Any]:
    """The headers of a payload that is a `Content`; another one has none."""
    try:
        return _headed.decode(payload).headers
    except _UNDECODABLE:
        return {}
