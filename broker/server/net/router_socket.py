"""A listening port, as a ROUTER socket: takes messages of many connections, in turns.

A connection that sends very much does not delay the others. Each connection that has messages gets
its turn, one message at a time. If too many messages of a connection are waiting, the port stops
reading from that connection.

Clear text and TLS share the port. A handshake takes a millisecond, and after a node's death a third
of all clients may ask for one: the port does a few of them, and then lets the node have its turn.
Addresses take turns too, so a flood from one of them does not hold up the others.

    accepted --> a stranger: small messages, a place that it may lose --> known: by its session, its
                                                                          cluster, or its proof
"""

from __future__ import annotations

import errno
import itertools
import logging
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Generic, TypeAlias

from broker.config import WILDCARDS
from broker.security.tls import Fault, Tls, TlsFault
from broker.server.net.certificates import OnFault, report_client, report_refused
from broker.server.net.connection import (
    LARGE_BYTES,
    READ,
    RECEIVE_BYTES,
    STRANGER_RECEIVE_BYTES,
    Connection,
)
from broker.server.net.large_messages import LargeMessages
from broker.server.net.proofs import Proofs
from broker.server.net.unknown_connections import T, UnknownConnections, share_of_files, source_of
from broker.server.net.watch import Watch
from broker.wire.zmtp import BEGINNING_BYTES, STRANGER_BYTES_MAX, Wire, opening

BACKLOG = 8192
"""Connections that the kernel keeps until they are accepted, if `net.core.somaxconn` allows so
many. A client that finds no room is not refused: it gets no answer."""
ACCEPTS_AT_ONCE = 64
ACCEPT_AGAIN_S = 1.0
"""Wait so long if there are no file descriptors left."""
RECEIVE_BUFFER_BYTES = 4 << 20
"""Size of the kernel's buffer for each connection. The buffer takes the data that comes while a
turn writes and does not read."""
WAITING_BYTES_MAX = 4 << 20
"""Limit for data of one connection that was read and not taken yet. Above it the port stops reading
for a while."""

SILENT_MAX = 5000
"""Limit for connections of unknown senders; see `UnknownConnections`.

After a node's death a third of all clients may connect at once."""

HANDSHAKES_AT_ONCE = 8
"""After so many handshakes the node has its turn, if its turns are short."""
HANDSHAKES_S_MAX = 0.02
"""Handshakes go on for as long as the node's last turn took, but no longer than this. Otherwise
clients would come in the more slowly, the more of them are in and keep the node busy."""

BEATS_AT_ONCE = 200
"""So many connections are asked for a sign of life at once; more in `BEAT_GROUPS` groups."""
BEAT_GROUPS = 10
BEAT_SPREAD_S = 0.8

_NO_ROOM = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_TYPES = frozenset({b"DEALER", b"REQ", b"ROUTER"})
_OPENING = opening(b"ROUTER")

log = logging.getLogger("raftmq.port")

Knows: TypeAlias = Callable[[bytes, bytes], bool]
"""Returns whether the sender, by (identity, beginning of a message), may send large messages."""


Find: TypeAlias = "Callable[..., list[tuple[Any, ...]]]"
"""`socket.getaddrinfo`, or a replacement for it."""

OF_ONE_SOURCE = 2
"""So many handshakes of one source are done before the node has its turn."""


class Turns(Generic[T]):
    """Connections that wait for something. Sources take turns."""

    def __init__(self) -> None:
        self._by_source: dict[str, deque[T]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, each: T, address: str) -> None:
        """Add a connection from this address, behind its others."""
        self._by_source.setdefault(source_of(address), deque()).append(each)
        self._count += 1

    def take(self, most: int) -> list[T]:
        """Remove and return the next connections, at most `OF_ONE_SOURCE` of each source."""
        taken: list[T] = []
        for source in [*islice(self._by_source, most)]:
            if len(taken) == most:
                break
            same = self._by_source.pop(source)
            count = min(OF_ONE_SOURCE, len(same), most - len(taken))
            taken += [same.popleft() for _ in range(count)]
            if same:
                self._by_source[source] = same  # behind all other sources
        self._count -= len(taken)
        return taken


# --- the port ---


class ListeningSockets:
    """The listening sockets of a port. They are bound at its creation; see `bound_at`."""

    def __init__(self, host: str, port: int, find: Find = socket.getaddrinfo) -> None:
        self._sockets = bound_at(host, port, find)
        self._watch: Watch | None = None

    def listen(
        self,
        watch: Watch,
        on_accept: Callable[[socket.socket, str], None],
        make_room: Callable[[], bool],
    ) -> None:
        """Accept connections. on_accept: called with each, and with the address of its other side.

        make_room: closes a connection because no file descriptors are left. Returns False if there
        is none to close; then the port rests for `ACCEPT_AGAIN_S`.
        """
        self._watch, self._on_accept, self._make_room = watch, on_accept, make_room
        for listening in self._sockets:
            self._begin(watch, listening)

    def close(self) -> None:
        """Accept no more connections."""
        for listening in self._sockets:
            if self._watch is not None:
                self._watch.forget(listening)
            listening.close()

    def _begin(self, watch: Watch, listening: socket.socket) -> None:
        if listening.fileno() >= 0:
            watch.set(listening, READ, partial(self._accept, watch, listening))

    def _accept(self, watch: Watch, listening: socket.socket, _: int) -> None:
        for _ in range(ACCEPTS_AT_ONCE):
            try:
                accepted, place = listening.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    continue  # the connection was gone before it was accepted
                if not self._make_room():
                    log.error("cannot accept connections: %s", error)
                    watch.forget(listening)
                    watch.loop.call_later(ACCEPT_AGAIN_S, self._begin, watch, listening)
                return  # what was closed is free in the loop's next round
            else:
                self._on_accept(accepted, str(place[0]))


class Port:
    """Binds at its creation. `listen` begins to accept connections."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        frames_max: int,
        message_bytes_max: int,
        find: Find = socket.getaddrinfo,
        tls: Callable[[], ssl.SSLContext | None] = lambda: None,
        on_fault: OnFault = report_client,
        strangers_max: int | None = None,
        proofs: Proofs | None = None,
        large_bytes_per_s: int = 0,
    ) -> None:
        """Raise `OSError` if the address is not available; for a name, if none of its addresses is.

        frames_max: limit for one connection's messages that wait to be taken; 0: no limit. tls:
        returns what connections with TLS are to be accepted with now; None: not at all.
        on_fault: called with the address of somebody with whom there is no TLS, and the reason.
        strangers_max: limit for connections of unknown senders; None: `SILENT_MAX`. proofs: of the
        port for nodes: who has no right one is not listened to while proofs are asked for.
        large_bytes_per_s: see `large_messages.py`; 0: they are not limited.
        """
        self._listener = ListeningSockets(host, port, find)
        self._frames_max, self._message_bytes_max = frames_max, message_bytes_max
        self._connections: set[Connection] = set()
        self._silent: UnknownConnections[Connection] = UnknownConnections()
        """Connections whose senders were not known when they were last looked at."""
        self._strangers_max = share_of_files(strangers_max or SILENT_MAX)
        self._proofs = proofs
        self._by_identity: dict[bytes, Connection] = {}
        self._turns: deque[Connection] = deque()  #: connections that have messages, each once
        self._numbers = itertools.count(1)
        self._tls, self._on_fault = tls, on_fault
        self._hellos: Turns[Connection] = Turns()  #: wait for their handshake
        self._hellos_since = 0.0  #: since when they wait for the node's turn to end
        self._watch: Watch | None = None
        self._on_messages: Callable[[], None] = lambda: None
        self._knows: Knows | None = None
        self._large_bytes_per_s = large_bytes_per_s
        self._large: LargeMessages | None = None

    def listen(
        self, watch: Watch, on_messages: Callable[[], None], knows: Knows | None = None
    ) -> None:
        """Accept connections. `on_messages` is called when there are messages to take.

        knows: decides which senders may send more than `STRANGER_BYTES_MAX` at a time; None: all.
        """
        self._watch, self._on_messages, self._knows = watch, on_messages, knows
        if self._large_bytes_per_s:
            self._large = LargeMessages(watch.loop, self._large_bytes_per_s)
        self._listener.listen(watch, partial(self._accept, watch), self._make_room)

    def limit_large_messages(self, bytes_max: float, entries: int) -> None:
        """entries: how many the node has applied in all shards."""
        if self._large is not None:
            self._large.bytes_max, self._large.entries = bytes_max, entries

    def unsent_bytes(self) -> list[tuple[bytes, int]]:
        return [(each.identity, each.unsent_bytes) for each in self._connections if each.backlog]

    def __bool__(self) -> bool:
        """Return whether there are messages to take."""
        return bool(self._turns)

    def take(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (identity, message) while there are messages."""
        turns = self._turns
        while turns:
            connection = turns.popleft()
            messages = connection.messages
            if not messages:
                connection.queued = False
                continue  # it was refused
            message = messages.popleft()
            if (large := self._large) is not None:
                if len(message) > LARGE_BYTES:
                    large.release(connection)
                    connection.request_large()
                else:
                    large.small += 1
            if messages:
                turns.append(connection)
            else:
                connection.queued = False
                connection.waiting_bytes = 0
                connection.resume()
                if connection.closed:
                    self._by_identity.pop(connection.identity, None)
            yield connection.identity, message

    def send(self, identity: bytes, message: bytes, *, frames_max: int) -> bool:
        """Send a message. Return False if that is not possible.

        The identity is not connected, or `frames_max` frames wait because the other side does not
        read. If the other side has gone, the message is dropped, and this returns True until all
        that it has sent was taken: otherwise the node would forget whose messages they are.
        """
        connection = self._by_identity.get(identity)
        if connection is None:
            return False
        if connection.backlog >= frames_max:
            connection.close()
            return False
        return connection.send(message) or connection.has_more

    def origin(self, identity: bytes) -> tuple[str, bool]:
        """Return the address of a connection's other side, and whether the connection uses TLS."""
        connection = self._by_identity.get(identity)
        return ("?", False) if connection is None else connection.origin()

    def beat(self, silent_max: int, stalled_max: int = 0) -> None:
        """Ask all connections for a sign of life. Close those without one for so many beats.

        Many connections are asked in groups, within `BEAT_SPREAD_S`. Each stays in its group.
        """
        if len(self._connections) <= BEATS_AT_ONCE or self._watch is None:
            self._beat(list(self._connections), silent_max, stalled_max)
            return
        groups: list[list[Connection]] = [[] for _ in range(BEAT_GROUPS)]
        for connection in self._connections:
            groups[connection.number % BEAT_GROUPS].append(connection)
        for place, group in enumerate(groups):
            delay_s = BEAT_SPREAD_S * place / BEAT_GROUPS
            self._watch.loop.call_later(delay_s, self._beat, group, silent_max, stalled_max)

    def _beat(self, connections: list[Connection], silent_max: int, stalled_max: int) -> None:
        for connection in connections:
            if connection.closed:
                continue
            connection.beat(silent_max, stalled_max)
            if self._proofs is not None and connection.identity and not connection.closed:
                self._admit(connection)

    def close(self) -> None:
        """Close the port and all its connections at once."""
        self._listener.close()
        for connection in list(self._connections):
            connection.close()

    def _accept(self, watch: Watch, accepted: socket.socket, address: str) -> None:
        wire = Wire(_TYPES, self._message_bytes_max)
        connection = Connection(
            watch, accepted, wire, _OPENING, self._heard, self._ended, on_hello=self._hello
        )
        connection.address = address
        connection.on_large = None if self._large is None else self._large.request
        connection.receive_bytes = STRANGER_RECEIVE_BYTES
        if self._knows is not None:
            wire.limit_strangers(partial(self._is_known, self._knows, connection))
        self._connections.add(connection)
        self._silent.add(connection, address)
        while len(self._silent) > self._strangers_max:
            self._make_room()

    def _make_room(self) -> bool:
        """Close a connection of an unknown sender. Return False if there is none."""
        if not self._silent:
            return False
        each = self._silent.first
        if self._is_trusted(each, b""):  # a session may have been opened meanwhile
            self._trust(each)
        else:
            self._silent.discard(each)
            each.close()
        return True

    def handshakes_waiting(self) -> int:
        """Return how many connections wait for their TLS handshake."""
        return len(self._hellos)

    def _hello(self, connection: Connection) -> None:
        """A connection begins with TLS: it has to wait for those before it."""
        self._hellos.add(connection, connection.address)
        if len(self._hellos) == 1 and self._watch is not None:
            self._shake_soon(self._watch)

    def _shake_soon(self, watch: Watch) -> None:
        self._hellos_since = time.monotonic()
        watch.loop.call_soon(self._shake)

    def _shake(self) -> None:
        context, hellos, began = self._tls(), self._hellos, time.monotonic()
        ends = began + min(began - self._hellos_since, HANDSHAKES_S_MAX)
        try:
            while hellos:
                for connection in hellos.take(HANDSHAKES_AT_ONCE):
                    is_there = connection.shake(None if context is None else Tls(context))
                    if context is None and is_there:
                        self._on_fault(connection.address, TlsFault(Fault.CLEAR_TEXT, ""))
                if time.monotonic() >= ends:
                    break
        finally:
            if hellos and self._watch is not None:
                self._shake_soon(self._watch)

    def _is_trusted(self, connection: Connection, message: bytes) -> bool:
        """Return whether a connection does not count as silent, after this message."""
        if self._knows is None:
            return bool(message)
        return self._is_known(self._knows, connection, message[:BEGINNING_BYTES])

    @staticmethod
    def _is_known(knows: Knows, connection: Connection, beginning: bytes) -> bool:
        return knows(connection.identity, beginning)

    def _heard(self, connection: Connection) -> None:
        if not connection.identity:
            if not self._admit(connection):
                return
            self._name(connection)
        messages = connection.messages
        if not messages:
            return
        bytes_max = WAITING_BYTES_MAX
        if connection in self._silent:
            if self._is_trusted(connection, messages[0]):
                self._trust(connection)
            else:
                bytes_max = STRANGER_BYTES_MAX
        if len(messages) >= self._frames_max > 0 or connection.waiting_bytes > bytes_max:
            connection.pause()
        if not connection.queued:
            connection.queued = True
            self._turns.append(connection)
        self._on_messages()

    def _trust(self, connection: Connection) -> None:
        self._silent.discard(connection)
        connection.receive_bytes = RECEIVE_BYTES

    def _admit(self, connection: Connection) -> bool:
        """Close the connection of a node that has not proved that it belongs here, if it must."""
        proofs = self._proofs
        if proofs is None:
            return True
        fault = proofs.fault(connection)
        if fault:
            connection.refuse(fault)
            report_refused(connection.address, fault)
        elif proofs.is_right(connection):
            self._trust(connection)
        return not fault

    def _name(self, connection: Connection) -> None:
        """Give a connection its identity: a new number.

        What it calls itself does not count. Anybody can say the name of another one, whose session
        he would get, or whose link would be closed in favour of his.
        """
        connection.identity = next(self._numbers).to_bytes(8, "big")
        self._by_identity[connection.identity] = connection

    def _ended(self, connection: Connection) -> None:
        if connection.fault is not None:
            self._on_fault(connection.address, connection.fault)
        connection.wire.end()  # in a cycle it would stay until a garbage collection, which is rare
        if self._large is not None:
            self._large.release(connection)
        self._connections.discard(connection)
        self._silent.discard(connection)
        if not connection.messages:
            self._by_identity.pop(connection.identity, None)


def bound_at(host: str, port: int, find: Find = socket.getaddrinfo) -> list[socket.socket]:
    """Return listening sockets at all addresses of a host that this machine has.

    Raise `OSError` if there is none, or if the port is taken.
    """
    places = _where(host, port, find)
    bound: list[socket.socket] = []
    foreign: OSError | None = None
    try:
        for family, address in places:
            try:
                bound.append(_bound_at(family, address))
            except OSError as error:
                if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    raise
                foreign = error
        if foreign is not None and not bound:
            raise foreign
    except BaseException:
        for each in bound:
            each.close()
        raise
    return bound


def _bound_at(family: int, address: Any) -> socket.socket:
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        bound.setblocking(False)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if _takes(RECEIVE_BUFFER_BYTES):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.bind(address)
        # If another process has the port, this fails now, and not after the data was opened.
        bound.listen(BACKLOG)
    except BaseException:
        bound.close()
        raise
    return bound


def _takes(size: int) -> bool:
    """Return whether the system allows receive buffers of this size.

    If it does not, the system would set a smaller buffer, which would not grow any more.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
        return probe.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= size


def _where(host: str, port: int, find: Find) -> list[tuple[int, Any]]:
    """Return (family, address) of each place to listen at."""
    if host in WILDCARDS:
        dual = host != "0.0.0.0" and socket.has_dualstack_ipv6()
        return [(socket.AF_INET6, ("::", port)) if dual else (socket.AF_INET, ("0.0.0.0", port))]
    found = find(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
