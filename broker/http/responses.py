"""Converts return values and exceptions to HTTP responses."""

from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from broker.errors import Code, ConfigError, Refused, StorageFull, Unavailable
from broker.wire.lasting_limits import is_lasting_limit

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
    """A request field has an invalid value. The message starts with the field name."""


class TextResponse(NamedTuple):
    """A response body in a format other than JSON."""

    text: str
    content_type: str


def error(status: int, text: str) -> web.Response:
    """Return a JSON error response of the form `{"error": "..."}`."""
    return response({"error": text}, status)


def exception_response(fault: Exception) -> web.Response | None:
    """Return the error response for an exception, or None if it indicates a bug."""
    match fault:
        case StorageFull():
            return error(507, str(fault))
        case Refused(code=Code.RESOURCE_EXHAUSTED) if is_lasting_limit(fault.text):
            return error(409, str(fault))
        case Refused():
            return error(HTTP_STATUS.get(fault.code, 400), str(fault))
        case Unavailable():
            return error(503, f"{fault}; check /ready and try again")
        case BadRequest() | ConfigError():
            return error(400, str(fault))
    return None


def response(seen: object, status: int = 200) -> web.Response:
    """Convert a handler's return value to a response.

    A `TextResponse` is sent as text, bytes are treated as encoded JSON, and any other value is
    encoded as JSON.
    """
    if isinstance(seen, web.Response):
        return seen
    if isinstance(seen, TextResponse):
        return web.Response(text=seen.text, content_type=seen.content_type, charset="utf-8")
    body = seen if isinstance(seen, bytes) else msgspec.json.encode(seen)
    return web.Response(body=body, status=status, content_type="application/json")


def or_not_found[T](seen: T | None, text: str) -> T:
    """Return the value, or raise a not-found error (404) with `text` if it is None."""
    if seen is None:
        raise Refused(text, Code.NOT_FOUND)
    return seen
