"""Turns message payloads into views whose bodies are decompressed, so that they can be parsed."""

import zlib
from contextlib import suppress
from typing import Any, Final
lazy import bz2
lazy import lzma
lazy from compression import zstd

from msgspec.structs import replace

from broker.protocol import Content, content_of
from broker.tasks.model.headers import string_in
from broker.tasks.model.links import FOLLOWERS
from broker.wire.keys import KEY
from broker.wire.linked import LinkedMessage
from broker.wire.queues import DEATHS, MessageView

_XZ_MEMORY_MAX: Final = 128 << 20


def view_of(found: LinkedMessage, now_ms: int, most: int) -> MessageView | None:
    """Return a message with up to `most` bytes of its body, or None if only `Browse` can."""
    content, seen = content_of(found.payload), found.seen
    if not found.payload or (DEATHS in content.headers and not found.removal):
        return None
    return MessageView(
        queue=found.queue,
        id=seen.id,
        state=seen.state.value,
        priority=seen.priority,
        deliveries=seen.count,
        published_ms=found.published_ms,
        age_ms=max(0, now_ms - found.published_ms),
        exchange=found.exchange,
        routing_key=found.routing_key,
        bytes=found.payload_bytes,
        due_ms=seen.due_ms,
        expires_ms=seen.expires_ms,
        reason=found.removal,
        revoked=seen.revoked,
        lost=seen.lost,
        task=string_in(content.headers, "task"),
        task_id=string_in(content.headers, "id"),
        key=string_in(content.headers, KEY),
        properties=content.properties,
        **_body_fields(content, found.body_bytes or len(content.body), most),
    )


def with_payload(message: MessageView, payload: bytes, most: int) -> MessageView:
    """Return a message with up to `most` bytes of the body in its whole payload."""
    content = content_of(payload)
    content.headers = message.headers
    return replace(message, **_body_fields(content, len(content.body), most))


def is_whole(message: MessageView) -> bool:
    """Return whether a message's body is neither truncated nor compressed."""
    size = len(message.body.encode())  # a byte that is not valid text takes four: \xNN
    is_complete = message.body_bytes in (size, size - 3 * message.body.count("\\x"))
    return is_complete and not message.headers.get("compression")


def mentions(message: MessageView, id: str) -> bool:
    """Return whether a later step of a task may have this ID, without parsing its body."""
    return id in message.body or id in str(message.properties.get(FOLLOWERS, ""))


def _body_fields(content: Content, size: int, most: int) -> dict[str, Any]:
    headers, body = content.headers, content.body
    if (kind := headers.get("compression")) and (plain := _decompress(kind, body, most)):
        headers = {name: value for name, value in headers.items() if name != "compression"}
        body, size = plain, len(plain)
    text = body[:most].decode(errors="backslashreplace")
    return {"headers": headers, "body": text, "body_bytes": size}


def _decompress(kind: object, data: bytes, most: int) -> bytes:
    """Return a body, or nothing if it exceeds `most`, is invalid or has another compression."""
    decompressor: Any
    error: type[Exception]
    with suppress(ImportError):  # Python can be built without any but zlib
        match kind:
            case "application/x-gzip":
                decompressor, error = zlib.decompressobj(), zlib.error
            case "application/x-bz2":
                decompressor, error = bz2.BZ2Decompressor(), OSError
            case "application/x-lzma":
                decompressor, error = lzma.LZMADecompressor(memlimit=_XZ_MEMORY_MAX), lzma.LZMAError
            case "application/zstd":
                decompressor, error = zstd.ZstdDecompressor(), zstd.ZstdError
            case _:
                return b""
        with suppress(error):
            plain: bytes = decompressor.decompress(data, most)
            return plain if decompressor.eof else b""
    return b""
