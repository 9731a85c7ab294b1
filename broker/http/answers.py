"""Converts values, texts and errors into HTTP answers."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeVar

import msgspec
from aiohttp import web

from broker.errors import Code, ConfigError, Refused, StorageFull, Unavailable

HTTP_STATUS: Final[dict[int, int]] = {
    Code.ACCESS_REFUSED: 403,
    Code.NOT_FOUND: 404,
    Code.NO_ROUTE: 404,
    Code.CONTENT_TOO_LARGE: 413,
    Code.PRECONDITION_FAILED: 409,
    Code.RESOURCE_LOCKED: 409,
    Code.RESOURCE_EXHAUSTED: 503,
    Code.NOT_IMPLEMENTED: 501,
}


class BadRequest(ValueError):
    """A field of a request has a wrong value. The text begins with the field's name."""


class TextAnswer(NamedTuple):
    """An answer that is not JSON."""

    text: str
    content_type: str


def error(status: int, text: str) -> web.Response:
    """An error as JSON: `{"error": "..."}`."""
    return response({"error": text}, status)


def failure(fault: Exception) -> web.Response | None:
    """The answer to a request that raised this exception; None: the exception is a bug."""
    match fault:
        case StorageFull():
            return error(507, str(fault))
        case Refused():
            return error(HTTP_STATUS.get(fault.code, 400), str(fault))
        case Unavailable():
            return error(503, f"{fault}; check /ready, and try again")
        case BadRequest() | ConfigError():
            return error(400, str(fault))
    return None


def response(seen: object, status: int = 200) -> web.Response:
    """Convert a value into an answer: a `TextAnswer` becomes text, and all else JSON. Bytes are
    JSON already."""
    if isinstance(seen, web.Response):
        return seen
    if isinstance(seen, TextAnswer):
        return web.Response(text=seen.text, content_type=seen.content_type, charset="utf-8")
    body = seen if isinstance(seen, bytes) else msgspec.json.encode(seen)
    return web.Response(body=body, status=status, content_type="application/json")


T = TypeVar("T")


def or_not_found(seen: T | None, text: str) -> T:
    """Return the value. If it is None, raise the refusal for HTTP status 404, with this text."""
    if seen is None:
        raise Refused(text, Code.NOT_FOUND)
    return seen
