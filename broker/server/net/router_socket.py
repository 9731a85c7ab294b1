"""A listening port that acts as a ZeroMQ ROUTER socket and serves its connections fairly.

Messages are consumed round-robin, one per connection, so a busy connection cannot delay the others.
The port stops reading from a connection that has too many messages waiting.

Plaintext and TLS share the port. A handshake takes about a millisecond, and a third of all clients
may reconnect when a node fails, so the port performs a few handshakes at a time and then yields to
the event loop. Handshakes are also scheduled round-robin by address, so a flood from one address
cannot delay the others.

A new connection is untrusted: it may send only small messages and may be evicted. It becomes
trusted once it has a session, or has sent the cluster ID or a proof of membership.
"""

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
from typing import Any

from broker.config import WILDCARDS
from broker.security.tls import Fault, Tls, TlsFault
from broker.server.net.certificates import OnFault, log_client_tls_failure, log_rejected_peer
from broker.server.net.connection import (
    LARGE_BYTES,
    READ,
    RECEIVE_BYTES,
    STRANGER_RECEIVE_BYTES,
    Connection,
)
from broker.server.net.large_messages import LargeMessages
from broker.server.net.peer_auth import PeerAuthenticator
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.net.unknown_connections import UnknownConnections, share_of_files, source_of
from broker.wire.zmtp import PREFIX_BYTES, UNKNOWN_SENDER_BYTES_MAX, ZmtpDecoder, encode_handshake

BACKLOG = 8192
"""Length of the kernel's accept queue, capped by `net.core.somaxconn`.

When the queue is full, new clients get no response rather than a refusal.
"""
ACCEPTS_AT_ONCE = 64
ACCEPT_AGAIN_S = 1.0
"""How long to pause accepting when the process has run out of file descriptors."""
RECEIVE_BUFFER_BYTES = 4 << 20
"""Kernel receive buffer per connection, which absorbs data while the node is writing to disk."""
WAITING_BYTES_MAX = 4 << 20
"""Maximum unconsumed data per connection. Beyond it, the port pauses reading."""

SILENT_MAX = 5000
"""Maximum number of untrusted connections; see `UnknownConnections`.

When a node fails, a third of all clients may reconnect simultaneously.
"""

HANDSHAKES_AT_ONCE = 8
"""Minimum size of a batch of TLS handshakes that runs before yielding to the event loop."""
HANDSHAKES_S_MAX = 0.02
"""Maximum duration of a batch of TLS handshakes, in seconds.

Up to this limit, a batch runs for as long as the last loop iteration took. Otherwise new clients
would be admitted more slowly as the connected ones make the node busier.
"""

BEATS_AT_ONCE = 200
"""Number of connections above which heartbeats are spread over `BEAT_GROUPS` groups."""
BEAT_GROUPS = 10
BEAT_SPREAD_S = 0.8

_NO_ROOM = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_TYPES = frozenset({b"DEALER", b"REQ", b"ROUTER"})
_OPENING = encode_handshake(b"ROUTER")

log = logging.getLogger("raftmq.port")

type TrustCheck = Callable[[bytes, bytes], bool]
"""Callback that decides whether a sender may send large messages.

It receives the connection's identity and the first bytes of the message.
"""


type Find = Callable[..., list[tuple[Any, ...]]]
"""The type of `socket.getaddrinfo`."""

PER_SOURCE_MAX = 2
"""Maximum number of TLS handshakes per source address in one batch."""


class RoundRobinQueue[T]:
    """A queue of connections that is served round-robin by source address."""

    def __init__(self) -> None:
        self._by_source: dict[str, deque[T]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, each: T, address: str) -> None:
        """Append a connection to the queue of its source address."""
        self._by_source.setdefault(source_of(address), deque()).append(each)
        self._count += 1

    def take(self, most: int) -> list[T]:
        """Remove and return up to `most` connections, at most `PER_SOURCE_MAX` per source."""
        taken: list[T] = []
        for source in [*islice(self._by_source, most)]:
            if len(taken) == most:
                break
            same = self._by_source.pop(source)
            count = min(PER_SOURCE_MAX, len(same), most - len(taken))
            taken += [same.popleft() for _ in range(count)]
            if same:
                self._by_source[source] = same  # move the source to the back
        self._count -= len(taken)
        return taken


# --- The port ---


class ListeningSockets:
    """The listening sockets of a port, bound on creation by `bind_sockets`."""

    def __init__(self, host: str, port: int, find: Find = socket.getaddrinfo) -> None:
        self._sockets = bind_sockets(host, port, find)
        self._watch: SocketWatcher | None = None

    def listen(
        self,
        watch: SocketWatcher,
        on_accept: Callable[[socket.socket, str], None],
        make_room: Callable[[], bool],
    ) -> None:
        """Start accepting connections and pass each socket and remote address to `on_accept`.

        `make_room` is called to evict a connection when file descriptors run out. If it returns
        False, accepting pauses for `ACCEPT_AGAIN_S`.
        """
        self._watch, self._on_accept, self._make_room = watch, on_accept, make_room
        for listening in self._sockets:
            self._begin(watch, listening)

    def close(self) -> None:
        """Close the listening sockets."""
        for listening in self._sockets:
            if self._watch is not None:
                self._watch.forget(listening)
            listening.close()

    def _begin(self, watch: SocketWatcher, listening: socket.socket) -> None:
        if listening.fileno() >= 0:
            watch.set(listening, READ, partial(self._accept, watch, listening))

    def _accept(self, watch: SocketWatcher, listening: socket.socket, _: int) -> None:
        for _ in range(ACCEPTS_AT_ONCE):
            try:
                accepted, place = listening.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    continue  # the connection was aborted before it was accepted
                if not self._make_room():
                    log.error("cannot accept connections: %s", error)
                    watch.forget(listening)
                    watch.loop.call_later(ACCEPT_AGAIN_S, self._begin, watch, listening)
                return  # the evicted connection frees its descriptor by the next loop iteration
            else:
                self._on_accept(accepted, str(place[0]))


class Port:
    """A ZMTP port. It binds on creation and accepts connections after `listen`."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        frames_max: int,
        message_bytes_max: int,
        find: Find = socket.getaddrinfo,
        tls: Callable[[], ssl.SSLContext | None] = lambda: None,
        on_fault: OnFault = log_client_tls_failure,
        strangers_max: int | None = None,
        proofs: PeerAuthenticator | None = None,
        large_bytes_per_s: int = 0,
    ) -> None:
        """Bind the port.

        Args:
            host: Address or host name to listen on.
            port: TCP port number.
            frames_max: Maximum number of unconsumed messages per connection; 0 for no limit.
            message_bytes_max: Maximum size of a message.
            find: Resolves `host`.
            tls: Returns the current context for TLS connections, or None to reject them.
            on_fault: Called with the remote address and the error when TLS fails.
            strangers_max: Maximum number of untrusted connections; `SILENT_MAX` by default.
            proofs: Authenticates connections to the peer port.
            large_bytes_per_s: See `large_messages.py`; 0 for no limit.

        Raises:
            OSError: The port is in use, or none of the host's addresses is available.
        """
        self._listener = ListeningSockets(host, port, find)
        self._frames_max, self._message_bytes_max = frames_max, message_bytes_max
        self._connections: set[Connection] = set()
        self._untrusted: UnknownConnections[Connection] = UnknownConnections()
        """Connections that were untrusted when they were last checked."""
        self._strangers_max = share_of_files(strangers_max or SILENT_MAX)
        self._proofs = proofs
        self._by_identity: dict[bytes, Connection] = {}
        self._ready: deque[Connection] = deque()  #: connections with messages, no duplicates
        self._numbers = itertools.count(1)
        self._tls, self._on_fault = tls, on_fault
        self._hellos: RoundRobinQueue[Connection] = (
            RoundRobinQueue()
        )  #: waiting for a TLS handshake
        self._hellos_since = 0.0  #: when the last batch of handshakes yielded to the loop
        self._watch: SocketWatcher | None = None
        self._on_messages: Callable[[], None] = lambda: None
        self._knows: TrustCheck | None = None
        self.on_unresponsive: Callable[[bytes], None] = lambda identity: None
        """Called when the port closes a connection whose other side is silent or not reading."""
        self._large_bytes_per_s = large_bytes_per_s
        self._large: LargeMessages | None = None

    def listen(
        self, watch: SocketWatcher, on_messages: Callable[[], None], knows: TrustCheck | None = None
    ) -> None:
        """Start accepting connections. `on_messages` is called when messages are available.

        `knows` decides which senders may send more than `UNKNOWN_SENDER_BYTES_MAX` at a time. If it
        is None, all senders may.
        """
        self._watch, self._on_messages, self._knows = watch, on_messages, knows
        if self._large_bytes_per_s:
            self._large = LargeMessages(watch.loop, self._large_bytes_per_s)
        self._listener.listen(watch, partial(self._accept, watch), self._evict_untrusted)

    def limit_large_messages(self, bytes_max: float, entries: int) -> None:
        """Set the maximum total size of the large messages that are received at the same time.

        `entries` is the number of log entries applied in all shards, which indicates how busy other
        clients are.
        """
        if self._large is not None:
            self._large.bytes_max, self._large.entries = bytes_max, entries

    def unsent_bytes(self) -> list[tuple[bytes, int]]:
        return [(each.identity, each.unsent_bytes) for each in self._connections if each.backlog]

    def __bool__(self) -> bool:
        """Return whether any messages are waiting to be consumed."""
        return bool(self._ready)

    def take(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (identity, message) round-robin until no messages are left."""
        turns = self._ready
        while turns:
            connection = turns.popleft()
            messages = connection.messages
            if not messages:
                connection.queued = False
                continue  # the connection was rejected and its messages dropped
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
        """Send a message to a connection. Return False if it is unreachable.

        A connection is unreachable if the identity is unknown, or if `frames_max` frames are unsent
        because the other side isn't reading. After the other side disconnects, messages are dropped
        but the result stays True until everything it sent has been consumed. Otherwise the node
        would lose track of which session those messages belong to.
        """
        connection = self._by_identity.get(identity)
        if connection is None:
            return False
        if connection.backlog >= frames_max:
            connection.close()
            self.on_unresponsive(identity)
            return False
        return connection.send(message) or connection.has_more

    def origin(self, identity: bytes) -> tuple[str, bool]:
        """Return a connection's remote address and whether it uses TLS."""
        connection = self._by_identity.get(identity)
        return ("?", False) if connection is None else connection.origin()

    def heartbeat(self, silent_max: int, stalled_max: int = 0) -> None:
        """Run the heartbeat of every connection; see `Connection.heartbeat`.

        If there are many connections, they are split into stable groups that are spread over
        `BEAT_SPREAD_S`.
        """
        if len(self._connections) <= BEATS_AT_ONCE or self._watch is None:
            self._heartbeat_group(list(self._connections), silent_max, stalled_max)
            return
        groups: list[list[Connection]] = [[] for _ in range(BEAT_GROUPS)]
        for connection in self._connections:
            groups[connection.number % BEAT_GROUPS].append(connection)
        for place, group in enumerate(groups):
            delay_s = BEAT_SPREAD_S * place / BEAT_GROUPS
            self._watch.loop.call_later(
                delay_s, self._heartbeat_group, group, silent_max, stalled_max
            )

    def _heartbeat_group(
        self, connections: list[Connection], silent_max: int, stalled_max: int
    ) -> None:
        for connection in connections:
            if connection.closed:
                continue
            connection.heartbeat(silent_max, stalled_max)
            if connection.is_unresponsive:
                self.on_unresponsive(connection.identity)
            if self._proofs is not None and connection.identity and not connection.closed:
                self._admit(connection)

    def close(self) -> None:
        """Close the port and all its connections immediately."""
        self._listener.close()
        for connection in list(self._connections):
            connection.close()

    def _accept(self, watch: SocketWatcher, accepted: socket.socket, address: str) -> None:
        wire = ZmtpDecoder(_TYPES, self._message_bytes_max)
        connection = Connection(
            watch,
            accepted,
            wire,
            _OPENING,
            self._handle_messages,
            self._handle_close,
            on_hello=self._queue_handshake,
        )
        connection.address = address
        connection.on_large = None if self._large is None else self._large.request
        connection.receive_bytes = STRANGER_RECEIVE_BYTES
        if self._knows is not None:
            wire.limit_unknown_senders(partial(self._is_known, self._knows, connection))
        self._connections.add(connection)
        self._untrusted.add(connection, address)
        while len(self._untrusted) > self._strangers_max:
            self._evict_untrusted()

    def _evict_untrusted(self) -> bool:
        """Make room for another untrusted connection. Return False if there is none to evict."""
        if not self._untrusted:
            return False
        each = self._untrusted.first
        if self._is_trusted(each, b""):  # it may have opened a session since the last check
            self._trust(each)
        else:
            self._untrusted.discard(each)
            each.close()
        return True

    def handshakes_waiting(self) -> int:
        """Return the number of connections that are waiting for a TLS handshake."""
        return len(self._hellos)

    def _queue_handshake(self, connection: Connection) -> None:
        """Queue a connection that has started a TLS handshake."""
        self._hellos.add(connection, connection.address)
        if len(self._hellos) == 1 and self._watch is not None:
            self._schedule_handshakes(self._watch)

    def _schedule_handshakes(self, watch: SocketWatcher) -> None:
        self._hellos_since = time.monotonic()
        watch.loop.call_soon(self._run_handshakes)

    def _run_handshakes(self) -> None:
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
                self._schedule_handshakes(self._watch)

    def _is_trusted(self, connection: Connection, message: bytes) -> bool:
        """Return whether a connection can be trusted, given the message it has sent."""
        if self._knows is None:
            return bool(message)
        return self._is_known(self._knows, connection, message[:PREFIX_BYTES])

    @staticmethod
    def _is_known(knows: TrustCheck, connection: Connection, beginning: bytes) -> bool:
        return knows(connection.identity, beginning)

    def _handle_messages(self, connection: Connection) -> None:
        if not connection.identity:
            if not self._admit(connection):
                return
            self._assign_identity(connection)
        messages = connection.messages
        if not messages:
            return
        bytes_max = WAITING_BYTES_MAX
        if connection in self._untrusted:
            if self._is_trusted(connection, messages[0]):
                self._trust(connection)
            else:
                bytes_max = UNKNOWN_SENDER_BYTES_MAX
        if len(messages) >= self._frames_max > 0 or connection.waiting_bytes > bytes_max:
            connection.pause()
        if not connection.queued:
            connection.queued = True
            self._ready.append(connection)
        self._on_messages()

    def _trust(self, connection: Connection) -> None:
        self._untrusted.discard(connection)
        connection.receive_bytes = RECEIVE_BYTES

    def _admit(self, connection: Connection) -> bool:
        """Authenticate a peer connection if required. Close it and return False on failure."""
        proofs = self._proofs
        if proofs is None:
            return True
        fault = proofs.rejection_reason(connection)
        if fault:
            connection.reject(fault)
            log_rejected_peer(connection.address, fault)
        elif proofs.is_authenticated(connection):
            self._trust(connection)
        return not fault

    def _assign_identity(self, connection: Connection) -> None:
        """Assign a new unique number as the connection's identity.

        The identity that the other side claims is ignored. Otherwise a client could claim another
        client's identity and take over its session or have its link closed.
        """
        connection.identity = next(self._numbers).to_bytes(8, "big")
        self._by_identity[connection.identity] = connection

    def _handle_close(self, connection: Connection) -> None:
        if connection.fault is not None:
            self._on_fault(connection.address, connection.fault)
        connection.wire.end()  # break the reference cycle, because garbage collections are rare
        if self._large is not None:
            self._large.release(connection)
        self._connections.discard(connection)
        self._untrusted.discard(connection)
        if not connection.messages:
            self._by_identity.pop(connection.identity, None)


def bind_sockets(host: str, port: int, find: Find = socket.getaddrinfo) -> list[socket.socket]:
    """Return a listening socket for each of the host's addresses that is local to this machine.

    Raise `OSError` if there is no such address or the port is in use.
    """
    places = _listen_addresses(host, port, find)
    bound: list[socket.socket] = []
    foreign: OSError | None = None
    try:
        for family, address in places:
            try:
                bound.append(_bind_socket(family, address))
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


def _bind_socket(family: int, address: Any) -> socket.socket:
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        bound.setblocking(False)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if _allows_buffer_size(RECEIVE_BUFFER_BYTES):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.bind(address)
        # Listen now, so that a port conflict is detected before the data directory is opened.
        bound.listen(BACKLOG)
    except BaseException:
        bound.close()
        raise
    return bound


def _allows_buffer_size(size: int) -> bool:
    """Return whether the system allows a receive buffer of the given size.

    If it doesn't, requesting that size would set a smaller buffer and also disable autotuning.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
        return probe.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= size


def _listen_addresses(host: str, port: int, find: Find) -> list[tuple[int, Any]]:
    """Return (family, address) for each address to listen on."""
    if host in WILDCARDS:
        dual = host != "0.0.0.0" and socket.has_dualstack_ipv6()
        return [(socket.AF_INET6, ("::", port)) if dual else (socket.AF_INET, ("0.0.0.0", port))]
    found = find(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
