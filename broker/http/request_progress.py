"""Reports request progress to the HTTP listener so that it can enforce timeouts.

The listener closes connections that stall in the middle of a request. It does not parse HTTP, so it
must be notified when a request is complete and while the response is being prepared.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol, runtime_checkable

from aiohttp import web


@runtime_checkable
class TimedConnection(Protocol):
    """The layer between the transport and the HTTP server that enforces timeouts."""

    def begin_answer(self) -> None:
        """Record that the request headers have been received."""

    def end_request(self) -> None:
        """Record that the entire request has been received."""

    def end_answer(self) -> None:
        """Record that the response is complete."""


@web.middleware
async def report_progress(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Report each stage of a request to its connection, which enforces the timeouts.

    The connection is notified when the headers have arrived, when the whole body has arrived, and
    when the handler has finished.
    """
    transport = request.transport
    connection: object = transport.get_protocol() if transport is not None else None
    if not isinstance(connection, TimedConnection):
        return await handler(request)
    connection.begin_answer()
    request.content.on_eof(connection.end_request)
    try:
        return await handler(request)
    finally:
        connection.end_answer()
