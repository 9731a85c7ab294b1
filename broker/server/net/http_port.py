"""The HTTP listener: accepts connections and enforces timeouts and a connection limit.

    accepted --peek at the first byte--> 0x16: queued, then TLS handshake --> idle
                                         other: plaintext ---------------------^
    idle --first byte of a request--> receiving --complete--> responding --> idle

This module doesn't parse HTTP. The HTTP server reports the progress of each request to its
`HttpConnection`.

| waiting for                 | timeout                                     | on timeout     |
|-----------------------------|---------------------------------------------|----------------|
| the first byte              | `FIRST_BYTE_S`                              | closed         |
| the end of the handshake    | `HANDSHAKE_S`                               | closed         |
| the first request, with TLS | `FIRST_BYTE_S`                              | closed         |
| the rest of a request       | `REQUEST_S`, plus 1 s per `BYTES_PER_S_MIN` | 408, closed    |
| a response to be read       | `UNREAD_S` without progress                 | closed         |
| the next request            | set by the HTTP server                      | closed         |
| a free connection slot      | none                                        | one is evicted |

No connection is trusted, so one limit applies to all of them. At the limit, `UnknownConnections`
chooses the address to evict from, and a connection that is not waiting for a response is closed
first.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from broker.security.tls import HANDSHAKE, fault_of
from broker.server.net.certificates import log_client_tls_failure
from broker.server.net.connection import READ
from broker.server.net.router_socket import ListeningSockets, RoundRobinQueue
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.net.unknown_connections import UnknownConnections, share_of_files
from broker.system.background import reporting_failure
from broker.system.futures import start_task

FIRST_BYTE_S: Final = 60.0
"""Seconds to wait for the first byte on a new connection.

The timeout is long because browsers open connections in advance and may leave them unused.
"""
HANDSHAKE_S: Final = 10.0
SHUTDOWN_S: Final = 2.0
"""Time allowed for the other side to shut down TLS or to read a 408 response."""
REQUEST_S: Final = 20.0
BYTES_PER_S_MIN: Final = 10_000
"""Minimum transfer rate of a request. A large body extends the timeout at this rate."""
UNREAD_S: Final = 60.0
LOOK_S: Final = 2.0
"""Interval between checks for connections that have timed out."""
HANDSHAKES_AT_ONCE: Final = 2
"""Maximum number of TLS handshakes started before yielding to the event loop."""
CONNECTIONS_MAX: Final = 500
LIMIT_WARNING_S: Final = 60.0
"""Minimum interval between warnings that the connection limit has been reached."""

log = logging.getLogger("raftmq.port")


class HttpConnection(asyncio.Protocol):
    """An HTTP connection, which sits between the transport and the HTTP server to track timeouts.

    The server calls `begin_answer`, `end_request` and `end_answer`.
    """

    __slots__ = (
        "_bytes",
        "_ended",
        "_loop",
        "_serve",
        "_server",
        "_since",
        "_unread",
        "address",
        "is_answered",
        "is_coming",
        "is_refused",
        "socket",
        "task",
        "transport",
    )

    def __init__(
        self,
        accepted: socket.socket,
        address: str,
        serve: Callable[[], asyncio.BaseProtocol],
        ended: Callable[[HttpConnection], None],
    ) -> None:
        """Wrap an accepted socket. `ended` is called when either side closes the connection."""
        self.socket, self.address = accepted, address
        self._serve, self._ended = serve, ended
        self._loop = asyncio.get_running_loop()
        self._since: float | None = self._loop.time()
        """When the wait for the first byte or for the rest of a request started. None while the
        HTTP server controls the timeout.
        """
        self._bytes = 0  #: size of the current request so far
        self._unread: tuple[float, int] | None = None
        """The time of the client's last read and the unsent bytes, while writing is paused."""
        self.is_coming = False  #: a request is partly received
        self.is_answered = False  #: the server is handling a request
        self.is_refused = False  #: a 408 response has been sent
        self.task: asyncio.Task[None] | None = None  #: hands the connection to the server
        self.transport: asyncio.Transport | None = None  #: set once the server owns it
        self._server: asyncio.Protocol

    def close(self) -> None:
        """Close the connection immediately, whatever its state."""
        if self.transport is not None:
            # No isinstance check, because uvloop's transports don't subclass asyncio's.
            self.transport.abort()
        elif self.task is not None:
            self.task.cancel()
        else:
            self.socket.close()

    def time_out(self) -> None:
        """Respond with 408 Request Timeout and discard the rest of the request.

        The connection is closed after `SHUTDOWN_S`, or immediately if no request has started.
        """
        if self.is_refused or not self.is_coming or self.transport is None:
            self.close()
            return
        # Closing now would make a client that is still sending lose the response.
        self.is_refused, self._since = True, self._loop.time()
        self.transport.write(_TOO_SLOW)

    def has_timed_out(self, now: float) -> bool:
        """Return whether the connection has timed out."""
        transport = self.transport
        if self._unread is not None and transport is not None:
            since, size = self._unread
            if (left := transport.get_write_buffer_size()) < size:
                self._unread = now, left
            elif now - since > UNREAD_S:
                return True
        if self._since is None:
            return False
        if self.is_refused:
            return now - self._since > SHUTDOWN_S
        if not self.is_coming:
            return now - self._since > FIRST_BYTE_S
        if transport is not None and not transport.is_reading():
            self._since = now  # the server has paused reading, so the client is not at fault
        return now - self._since > REQUEST_S + self._bytes / BYTES_PER_S_MIN

    # --- called by the HTTP server --------------------------------------------------------

    def begin_answer(self) -> None:
        """Record that the request headers have arrived and the server is handling the request."""
        self.is_answered = True

    def end_request(self) -> None:
        """Record that the request has been received completely."""
        self.is_coming, self._since = False, None

    def end_answer(self) -> None:
        """Record that the response is complete."""
        self.is_answered = False

    # --- called by the transport ----------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Create the HTTP server's protocol object and attach it to the transport."""
        self.transport, self._since = cast("asyncio.Transport", transport), self._loop.time()
        self._server = cast("asyncio.Protocol", self._serve())
        self._server.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self.is_refused:
            return
        if not self.is_coming and not self.is_answered:
            self.is_coming, self._since, self._bytes = True, self._loop.time(), 0
        self._bytes += len(data)
        self._server.data_received(data)

    def eof_received(self) -> bool | None:
        return self._server.eof_received()

    def pause_writing(self) -> None:
        assert self.transport is not None
        self._unread = self._loop.time(), self.transport.get_write_buffer_size()
        self._server.pause_writing()

    def resume_writing(self) -> None:
        self._unread = None
        self._server.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended(self)
        self._server.connection_lost(exc)


_TEXT: Final = b'{"error":"timed out while reading the request: send it again without pausing"}'
_TOO_SLOW: Final = (
    b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%s" % (len(_TEXT), _TEXT)
)


class HttpPort:
    """The HTTP listener. It starts accepting when created, which requires a running event loop."""

    def __init__(
        self,
        host: str,
        port: int,
        serve: Callable[[], asyncio.BaseProtocol],
        tls: Callable[[], ssl.SSLContext] | None,
    ) -> None:
        """Listen on `host` and `port`. Raise `OSError` if the port is in use.

        `serve` creates the protocol for a new connection. If `tls` is None, only plaintext is
        accepted.
        """
        self._serve, self._tls = serve, tls
        self._loop = asyncio.get_running_loop()
        self._watch = SocketWatcher(self._loop)
        self._visits: UnknownConnections[HttpConnection] = UnknownConnections()
        self._silent: set[HttpConnection] = set()  #: still waiting for their first byte
        self._hellos: RoundRobinQueue[HttpConnection] = RoundRobinQueue()
        self._connections_max = share_of_files(CONNECTIONS_MAX)
        self._looks = False
        self._full_at = -LIMIT_WARNING_S  #: when the connection limit was last logged
        self._listener = ListeningSockets(host, port)
        self._listener.listen(self._watch, self._accept, self._evict)

    def close(self) -> None:
        """Stop accepting. Connections already handed to the HTTP server stay open."""
        self._listener.close()
        for visit in list(self._visits):
            if visit.transport is None:
                self._close_connection(visit)
        self._watch.close()

    def _accept(self, accepted: socket.socket, address: str) -> None:
        accepted.setblocking(False)
        if len(self._visits) >= self._connections_max:
            self._evict()
        visit = HttpConnection(accepted, address, self._serve, self._visits.discard)
        self._visits.add(visit, address)
        self._silent.add(visit)
        self._watch.set(accepted, READ, partial(self._handle_first_byte, visit))
        if not self._looks:
            self._looks = True
            self._loop.call_later(LOOK_S, self._close_timed_out)

    def _close_timed_out(self) -> None:
        """Close the connections that have timed out."""
        now = self._loop.time()
        for visit in [visit for visit in self._visits if visit.has_timed_out(now)]:
            with reporting_failure("raftmq-http"):  # the timer must be set again
                if visit.transport is None:
                    self._close_connection(visit)
                else:
                    visit.time_out()
        self._looks = bool(self._visits)
        if self._looks:
            self._loop.call_later(LOOK_S, self._close_timed_out)

    def _evict(self) -> bool:
        """Evict one connection. Return False if there are no connections."""
        if not self._visits:
            return False
        same = self._visits.largest_group()
        waiting = (each for each in same if each.is_coming or not each.is_answered)
        visit = next(waiting, self._visits.first)
        if self._loop.time() - self._full_at >= LIMIT_WARNING_S:
            self._full_at = self._loop.time()
            log.warning(
                "the HTTP port has reached its limit of %d connections, %d of which are from %s: "
                "a connection from that address will be closed for each new connection",
                len(self._visits),
                len(same),
                visit.address,
            )
        self._close_connection(visit)
        return True

    def _close_connection(self, visit: HttpConnection) -> None:
        self._visits.discard(visit)
        self._forget(visit)
        visit.close()

    def _forget(self, visit: HttpConnection) -> None:
        """Stop waiting for a connection's first byte."""
        if visit in self._silent:
            self._silent.discard(visit)
            self._watch.forget(visit.socket)

    def _handle_first_byte(self, visit: HttpConnection, _: int) -> None:
        if visit not in self._visits:
            return  # it has just been evicted
        try:
            first = visit.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            first = b""
        if not first:
            self._close_connection(visit)
            return
        self._forget(visit)
        if self._tls is None or first[0] != HANDSHAKE:
            self._hand_over(visit, None)
            return
        self._hellos.add(visit, visit.address)
        if len(self._hellos) == 1:
            self._loop.call_soon(self._start_handshakes)

    def _start_handshakes(self) -> None:
        assert self._tls is not None
        for visit in self._hellos.take(HANDSHAKES_AT_ONCE):
            if visit in self._visits:
                self._hand_over(visit, self._tls())
        if self._hellos:
            self._loop.call_soon(self._start_handshakes)

    def _hand_over(self, visit: HttpConnection, context: ssl.SSLContext | None) -> None:
        visit.task = start_task(self._loop, self._serve_at(visit, context), "raftmq-http")

    async def _serve_at(self, visit: HttpConnection, context: ssl.SSLContext | None) -> None:
        limits: dict[str, Any] = {}
        if context is not None:
            limits = {"ssl_handshake_timeout": HANDSHAKE_S, "ssl_shutdown_timeout": SHUTDOWN_S}
        try:
            await self._loop.connect_accepted_socket(
                lambda: visit, visit.socket, ssl=context, **limits
            )
        except ssl.SSLError as error:
            log_client_tls_failure(visit.address, fault_of(error))
        except OSError:
            pass  # the other side disconnected or timed out
        finally:
            if visit.transport is None:
                self._visits.discard(visit)
                visit.socket.close()
