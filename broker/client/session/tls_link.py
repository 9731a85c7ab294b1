"""`TlsLink`, a `Link` that uses TLS over its own socket instead of libzmq.

    resolving ---> connecting --> TLS handshake --> READY --> up --end--> down
                       ^                |             |
                       +-- try the host's next address after a refusal or `TlsFault`

From the node's side, the only difference from a libzmq link is that this one cannot reply to PINGs
while the application holds the global interpreter lock (GIL). Nodes therefore use a longer timeout
for TLS links.

gevent and eventlet monkey-patch the classes in `socket`. This code runs in a native thread, so it
uses the originals from `_socket`.
"""

import _socket
import errno
import os
import time
from collections import deque
from contextlib import suppress
from typing import Any

import zmq

from broker.client.session.link import CLOSED_EARLY, NOT_A_CLIENT_PORT, READY, Link
from broker.client.session.wake_signal import WakeSignal
from broker.security.tls import (
    OTHER_CA_DATA,
    Tls,
    TlsFault,
    TlsFiles,
    client_fault,
    context_for,
    expected_name,
)
from broker.system.host_names import RESOLVER, Resolver
from broker.wire.zmtp import (
    ZmtpDecoder,
    ZmtpError,
    encode_frame,
    encode_handshake,
    encode_long_header,
)

HANDSHAKE_S = 5.0
"""Timeout for each of the node's replies during the TLS handshake.

It is long because all clients of a failed node reconnect together, and a node handles handshakes
sequentially.
"""
RECEIVE_BYTES = 64 << 10
READS_PER_POLL_MAX = 16
"""Maximum number of socket reads in a row, after which the client handles the data it has."""
WAITING_MAX = 1000
"""The link stops reading while more than this number of received messages are unprocessed."""
MESSAGE_BYTES_MAX = 1 << 31
JOINED_BYTES_MAX = 64 << 10
"""Maximum size of a message that is concatenated with its header before encryption.

Larger messages are passed separately to avoid copying them.
"""

_TYPES = frozenset({b"ROUTER"})
_READABLE, _POLLOUT = int(zmq.POLLIN), int(zmq.POLLOUT)
_KEEPALIVE = (("TCP_KEEPIDLE", 10), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3))


class TlsLink(Link):
    """A single-use TLS connection to a node. It starts connecting when created."""

    def __init__(
        self,
        trust: TlsFiles,
        context: Any,
        node: str,
        wake: WakeSignal,
        names: Resolver = RESOLVER,
    ) -> None:
        """Start connecting with the TLS files in `trust`. `context` is unused."""
        self._trust = trust
        self._tls: Tls | NullEncryption | None = None  #: None until the socket is connected
        self._wire = ZmtpDecoder(_TYPES, MESSAGE_BYTES_MAX)
        self._error = 0  #: errno if `connect` failed immediately, otherwise 0
        self._handshake_ends = 0.0
        self._has_received = False
        self._messages: deque[bytes] = deque()
        self._unsent: deque[memoryview] = deque()
        super().__init__(context, node, wake, names)

    @property
    def is_delayed(self) -> bool:
        """Whether the link is resolving its host or waiting for the node's TLS handshake.

        The connect timeout does not apply to these phases, because a node may queue handshakes.
        """
        if self._tls is not None and not self.up:
            return time.monotonic() < self._handshake_ends
        return super().is_delayed

    @property
    def is_connected(self) -> bool:
        return self._tls is not None

    @property
    def is_unanswered(self) -> bool:
        """Whether the node accepted the TCP connection but has not sent any data."""
        return self._tls is not None and not self._has_received

    @property
    def is_private(self) -> bool:
        """Whether the traffic is safe from eavesdropping, which is always true with TLS."""
        return True

    def wait(self, timeout_ms: int) -> int:
        """Block as `Link.wait` does, unless received messages are already queued."""
        return READY if self._messages else super().wait(timeout_ms)

    def poll_events(self) -> None:
        """Read incoming data, flush buffered output, and update `up` and `down`."""
        if self._lookup is not None:
            self._finish_lookup()
        if self._socket is None or self.down:
            return
        try:
            if self._tls is not None or self._is_connected():
                self._flush()
                self._read()
        except TlsFault as fault:
            self._send_alert(fault)
        except ZmtpError:
            self._fail(NOT_A_CLIENT_PORT)
        except OSError:
            self._fail(self.fault if self._tls is None else CLOSED_EARLY)

    def _fail(self, fault: str) -> None:
        """Mark an established link as down, or try the next address if still connecting."""
        if self.up:
            self._mark_down()
            return
        self.fault = fault
        self.is_reached |= self._tls is not None
        self._connect_next()

    def _send_alert(self, fault: TlsFault) -> None:
        """Send the TLS alert before failing, so that the node logs the reason too."""
        assert self._tls is not None
        with suppress(OSError):
            self._socket.send(self._tls.pending_output())
        why = client_fault(fault, self._host, self._trust)
        self.has_other_ca = why is OTHER_CA_DATA
        self._fail(why)

    def _connect(self, address: str) -> None:
        found = _socket.getaddrinfo(
            address, self._port, 0, _socket.SOCK_STREAM, 0, _socket.AI_NUMERICHOST
        )
        family, kind, protocol, _, place = found[0]
        self._tls, self._wire = None, ZmtpDecoder(_TYPES, MESSAGE_BYTES_MAX)
        self._has_received = False
        self._unsent.clear()
        self._socket = connecting = _socket.socket(family, kind, protocol)
        connecting.setblocking(False)
        connecting.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
        connecting.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE:
            if hasattr(_socket, name):
                connecting.setsockopt(_socket.IPPROTO_TCP, getattr(_socket, name), value)
        self._error = connecting.connect_ex(place)
        if self._error in (errno.EINPROGRESS, errno.EWOULDBLOCK):
            self._error = 0
        self._poller.register(connecting.fileno(), _READABLE | _POLLOUT)

    def _is_connected(self) -> bool:
        """Return whether the socket has connected, and if so start the handshake.

        Raise `OSError` if the connection failed.
        """
        connected: Any = self._socket
        error = self._error or connected.getsockopt(_socket.SOL_SOCKET, _socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
        try:
            connected.getpeername()
        except OSError:
            return False
        self._poller.modify(connected.fileno(), _READABLE)
        self._handshake_ends = time.monotonic() + HANDSHAKE_S
        buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._tls = self._new_encryption(buffer)
        self._tls.encrypt(encode_handshake(b"DEALER"))
        self._write(self._tls.pending_output())
        return True

    def _new_encryption(self, buffer: memoryview) -> Tls | NullEncryption:
        return Tls(context_for(self._trust), expected_name(self._host), buffer)

    def _read(self) -> None:
        tls, wire = self._tls, self._wire
        assert tls is not None
        for _ in range(READS_PER_POLL_MAX):
            if len(self._messages) > WAITING_MAX:
                return
            try:
                data = self._socket.recv(RECEIVE_BYTES)
            except BlockingIOError:
                return
            if not data:
                raise ConnectionResetError
            if not self.up:  # the node is making progress, so extend the deadline
                self._has_received = True
                self._handshake_ends = time.monotonic() + HANDSHAKE_S
            said = tls.decrypt(data)
            self._write(tls.pending_output())
            if said:
                self._messages += wire.receive(said)
                self.up = wire.ready
                if wire.answers:
                    self._write(tls.encrypt(wire.answers))
                    wire.answers = b""
            if len(data) < RECEIVE_BYTES:
                return

    def _write(self, data: bytes) -> None:
        """Write to the socket, buffering whatever the kernel does not accept immediately."""
        if not data:
            return
        if self._unsent:
            self._unsent.append(memoryview(data))
            return
        try:
            count = self._socket.send(data)
        except BlockingIOError:
            count = 0
        if count < len(data):
            self._unsent.append(memoryview(data)[count:])
            self._poller.modify(self._socket.fileno(), _READABLE | _POLLOUT)

    def _flush(self) -> None:
        if not self._unsent:
            return
        while self._unsent:
            try:
                count = self._socket.send(self._unsent[0])
            except BlockingIOError:
                return
            if count < len(self._unsent[0]):
                self._unsent[0] = self._unsent[0][count:]
                return
            self._unsent.popleft()
        self._poller.modify(self._socket.fileno(), _READABLE)

    def send(self, frame: bytes) -> bool:
        """Send a frame. Return False if the link is down."""
        if self._socket is None or self._tls is None or self.down:
            return False
        if len(frame) > JOINED_BYTES_MAX:
            data = self._tls.encrypt(encode_long_header(len(frame)), frame)
        else:
            data = self._tls.encrypt(encode_frame(frame))
        try:
            self._write(data)
        except OSError:
            self.down = True
            return False
        return True

    @property
    def has_unsent_data(self) -> bool:
        """Whether sent data is still buffered in this process."""
        return bool(self._unsent)

    def await_written(self) -> None:
        """Return immediately, because this link writes directly to the kernel."""

    def receive(self) -> bytes | None:
        """Return the next frame from the node, or None if there is none."""
        return self._messages.popleft() if self._messages else None

    def _close_socket(self, *, linger_ms: int = 0) -> None:
        dropped, self._socket = self._socket, None
        if dropped is None:
            return
        if not self.served:
            self._names.mark_failed(self._host, self._port, self._address)
        if dropped.fileno() in self._poller:
            self._poller.unregister(dropped.fileno())
        if linger_ms and self.up and not self.down:
            self._flush_and_drain(dropped, linger_ms / 1000)
        dropped.close()

    def after_fork(self) -> None:
        """Close the forked child's copy of the socket.

        Otherwise the connection would outlive the parent, and the node would not detect the
        parent's exit.
        """
        if self._socket is not None:
            self._socket.close()

    def _flush_and_drain(self, dropped: Any, linger_s: float) -> None:
        """Flush buffered output, then read until the node closes the connection.

        Closing a socket with unread data makes the kernel reset the connection, and the node could
        then lose data that it has not read yet.
        """
        ends = time.monotonic() + linger_s

        def left() -> float:
            return max(0.001, ends - time.monotonic())

        with suppress(OSError):
            for each in self._unsent:
                dropped.settimeout(left())
                dropped.sendall(each)
            dropped.shutdown(_socket.SHUT_WR)
            dropped.settimeout(left())
            while time.monotonic() < ends and dropped.recv(RECEIVE_BYTES):
                pass


class NullEncryption:
    """Stand-in for `Tls` that passes data through unencrypted."""

    __slots__ = ("_early", "_opened")

    def __init__(self) -> None:
        self._early, self._opened = b"", False

    def decrypt(self, data: bytes) -> bytes:
        return data

    def encrypt(self, *data: bytes) -> bytes:
        if self._opened:
            return b"".join(data)
        self._early += b"".join(data)
        return b""

    def pending_output(self) -> bytes:
        """Return the data that was queued before the first call, and b"" on later calls.

        This mimics `Tls`, which holds back early data until its handshake is complete.
        """
        early, self._early, self._opened = self._early, b"", True
        return early


class PlaintextLink(TlsLink):
    """A `TlsLink` without encryption, used to write frames directly to the kernel.

    While `has_unsent_data` is false, all frames are in the kernel and will be sent even if the
    process is killed. libzmq cannot guarantee this because it sends from a background thread. The
    drawback is that if the application holds the GIL for 3 s, the link misses the node's PINGs and
    the node closes the connection.
    """

    def __init__(
        self, context: Any, node: str, wake: WakeSignal, names: Resolver = RESOLVER
    ) -> None:
        super().__init__(TlsFiles(), context, node, wake, names)

    @property
    def is_delayed(self) -> bool:
        """Whether the link is resolving the host. A plaintext handshake needs no extra time."""
        return self._lookup is not None

    def _new_encryption(self, buffer: memoryview) -> NullEncryption:
        return NullEncryption()
