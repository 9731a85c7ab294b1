"""The port for HTTP: accepts connections, and closes those that only take up room.

    accepted --first byte, not read yet--> 0x16: waits for its turn, shakes hands --> idle
                                           another: clear text -----------------------^
    idle --first byte of a request--> coming --whole--> answered --> idle

It does not read HTTP: the server tells each `Visit` how far a request is.

| waits for                   | at most                                         | else            |
|-----------------------------|-------------------------------------------------|-----------------|
| the first byte              | `FIRST_BYTE_S`                                  | closed          |
| the end of the handshake    | `HANDSHAKE_S`                                   | closed          |
| the first request, with TLS | `FIRST_BYTE_S`                                  | closed          |
| the rest of a request       | `REQUEST_S`, and 1 s more for `BYTES_PER_S_MIN` | 408, closed     |
| an answer to be read        | `UNREAD_S` without a byte taken                 | closed          |
| the next request            | as long as the server likes                     | closed          |
| room for another connection | not at all                                      | one is closed   |

Everybody who reaches the port is a stranger, so there is a limit for all connections together. See
`UnknownConnections` for whose connection is closed above it: of those, one that is not being
answered.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from broker.security.tls import HANDSHAKE, fault_of
from broker.server.net.certificates import report_client
from broker.server.net.connection import READ
from broker.server.net.router_socket import ListeningSockets, Turns
from broker.server.net.unknown_connections import UnknownConnections, share_of_files
from broker.server.net.watch import Watch

FIRST_BYTE_S: Final = 60.0
"""Browsers open connections ahead of their requests, and may keep them silent for a while."""
HANDSHAKE_S: Final = 10.0
SHUTDOWN_S: Final = 2.0
"""How long the other side may take to end TLS, or to read that it is too slow."""
REQUEST_S: Final = 20.0
BYTES_PER_S_MIN: Final = 10_000
"""A large body may take longer, but not at any speed."""
UNREAD_S: Final = 60.0
LOOK_S: Final = 2.0
"""How often the port looks for connections that are too slow."""
HANDSHAKES_AT_ONCE: Final = 2
"""After so many handshakes the node has its turn."""
CONNECTIONS_MAX: Final = 500
FULL_S: Final = 60.0
"""How often the log says that there is no room."""

log = logging.getLogger("raftmq.port")


class Visit(asyncio.Protocol):
    """One connection, between its transport and the HTTP server's protocol for it.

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
        ended: Callable[[Visit], None],
    ) -> None:
        """ended: called when the connection is closed, by whomever."""
        self.socket, self.address = accepted, address
        self._serve, self._ended = serve, ended
        self._loop = asyncio.get_running_loop()
        self._since: float | None = self._loop.time()
        """When the wait for the next byte, or for the rest of a request, has begun. None: the
        server decides how long the connection may stay."""
        self._bytes = 0  #: of the request that comes
        self._unread: tuple[float, int] | None = None
        """(since when, how much) was not taken by the other side, if it does not read."""
        self.is_coming = False  #: a request has begun, and is not whole
        self.is_answered = False  #: the server works on a request
        self.is_refused = False  #: the other side is told that it is too slow
        self.task: asyncio.Task[None] | None = None  #: the connection is handed to the server
        self.transport: asyncio.Transport | None = None  #: the server has it
        self._server: asyncio.Protocol

    def close(self) -> None:
        """Close the connection at once, however far it is."""
        if self.transport is not None:
            # No class is asked for: the transports of uvloop are none of asyncio's.
            self.transport.abort()
        elif self.task is not None:
            self.task.cancel()
        else:
            self.socket.close()

    def refuse(self) -> None:
        """Answer that the request takes too long, and read no more of it.

        The connection is closed `SHUTDOWN_S` later, or at once if no request has begun.
        """
        if self.is_refused or not self.is_coming or self.transport is None:
            self.close()
            return
        # Who still sends would lose the answer if the connection were closed now.
        self.is_refused, self._since = True, self._loop.time()
        self.transport.write(_TOO_SLOW)

    def is_late(self, now: float) -> bool:
        """Return whether this connection has used up its time."""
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
            self._since = now  # the server takes no more of it for now
        return now - self._since > REQUEST_S + self._bytes / BYTES_PER_S_MIN

    # --- called by the HTTP server --------------------------------------------------------

    def begin_answer(self) -> None:
        """The head of a request has come."""
        self.is_answered = True

    def end_request(self) -> None:
        """The request has come whole."""
        self.is_coming, self._since = False, None

    def end_answer(self) -> None:
        """The answer is made."""
        self.is_answered = False

    # --- called by the transport ----------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`, as for all that follow."""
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


_TEXT: Final = b'{"error":"the request takes too long to come: send it again, at once and whole"}'
_TOO_SLOW: Final = (
    b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%s" % (len(_TEXT), _TEXT)
)


class HttpPort:
    """Listens from its creation, in the running loop."""

    def __init__(
        self,
        host: str,
        port: int,
        serve: Callable[[], asyncio.BaseProtocol],
        tls: Callable[[], ssl.SSLContext] | None,
    ) -> None:
        """serve: makes the protocol of a new connection. tls: None: clear text alone.

        Raise `OSError` if the port is taken.
        """
        self._serve, self._tls = serve, tls
        self._loop = asyncio.get_running_loop()
        self._watch = Watch(self._loop)
        self._visits: UnknownConnections[Visit] = UnknownConnections()
        self._silent: set[Visit] = set()  #: their sockets are watched for the first byte
        self._hellos: Turns[Visit] = Turns()
        self._connections_max = share_of_files(CONNECTIONS_MAX)
        self._looks = False
        self._full_at = -FULL_S  #: when the log has said so
        self._listener = ListeningSockets(host, port)
        self._listener.listen(self._watch, self._accept, self._make_room)

    def close(self) -> None:
        """Accept no more connections. Those that the HTTP server has stay open."""
        self._listener.close()
        for visit in list(self._visits):
            if visit.transport is None:
                self._end(visit)
        self._watch.close()

    def _accept(self, accepted: socket.socket, address: str) -> None:
        accepted.setblocking(False)
        if len(self._visits) >= self._connections_max:
            self._make_room()
        visit = Visit(accepted, address, self._serve, self._visits.discard)
        self._visits.add(visit, address)
        self._silent.add(visit)
        self._watch.set(accepted, READ, partial(self._begin, visit))
        if not self._looks:
            self._looks = True
            self._loop.call_later(LOOK_S, self._look)

    def _look(self) -> None:
        """Close the connections that are too slow."""
        now = self._loop.time()
        for visit in [visit for visit in self._visits if visit.is_late(now)]:
            if visit.transport is None:
                self._end(visit)
            else:
                visit.refuse()
        self._looks = bool(self._visits)
        if self._looks:
            self._loop.call_later(LOOK_S, self._look)

    def _make_room(self) -> bool:
        """Close a connection. Return False if there is none."""
        if not self._visits:
            return False
        same = self._visits.of_most()
        waiting = (each for each in same if each.is_coming or not each.is_answered)
        visit = next(waiting, self._visits.first)
        if self._loop.time() - self._full_at >= FULL_S:
            self._full_at = self._loop.time()
            log.warning(
                "the HTTP port has no room for more than %d connections, and %d of them are from "
                "%s: for each new one, one from there is closed",
                len(self._visits),
                len(same),
                visit.address,
            )
        self._end(visit)
        return True

    def _end(self, visit: Visit) -> None:
        self._visits.discard(visit)
        self._forget(visit)
        visit.close()

    def _forget(self, visit: Visit) -> None:
        """Stop waiting for the first byte."""
        if visit in self._silent:
            self._silent.discard(visit)
            self._watch.forget(visit.socket)

    def _begin(self, visit: Visit, _: int) -> None:
        if visit not in self._visits:
            return  # it was closed a moment ago, for a new one
        try:
            first = visit.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            first = b""
        if not first:
            self._end(visit)
            return
        self._forget(visit)
        if self._tls is None or first[0] != HANDSHAKE:
            self._hand_over(visit, None)
            return
        self._hellos.add(visit, visit.address)
        if len(self._hellos) == 1:
            self._loop.call_soon(self._shake)

    def _shake(self) -> None:
        assert self._tls is not None
        for visit in self._hellos.take(HANDSHAKES_AT_ONCE):
            if visit in self._visits:
                self._hand_over(visit, self._tls())
        if self._hellos:
            self._loop.call_soon(self._shake)

    def _hand_over(self, visit: Visit, context: ssl.SSLContext | None) -> None:
        visit.task = self._loop.create_task(self._serve_at(visit, context))

    async def _serve_at(self, visit: Visit, context: ssl.SSLContext | None) -> None:
        limits: dict[str, Any] = {}
        if context is not None:
            limits = {"ssl_handshake_timeout": HANDSHAKE_S, "ssl_shutdown_timeout": SHUTDOWN_S}
        try:
            await self._loop.connect_accepted_socket(
                lambda: visit, visit.socket, ssl=context, **limits
            )
        except ssl.SSLError as error:
            report_client(visit.address, fault_of(error))
        except OSError:
            pass  # the other side has gone, or was too slow
        finally:
            if visit.transport is None:
                self._visits.discard(visit)
                visit.socket.close()
