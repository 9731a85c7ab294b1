"""`Link`, a client's connection to one node over a ZeroMQ DEALER socket.

    resolving ---> connecting --handshake--> up --disconnected--> down    (final: reconnecting
         |          |  ^  |                                        ^       creates a new link)
         |          +--+  |  refused: try the host's next address  |
         +--no address----+--no address left-----------------------+

Only numeric addresses are passed to libzmq, because it would resolve names in the single thread
that serves all of the process's sockets, and would try only the first address.

Automatic reconnection in libzmq is disabled, because a transparent reconnect would hide the loss of
frames from the client. A link may be used only by the thread that created it.
"""

import os
from contextlib import suppress
from typing import Any, Protocol

import zmq
from zmq.utils.monitor import parse_monitor_message

from broker.client.session.url import PORT
from broker.client.session.wake_signal import WakeSignal
from broker.client.session.write_barrier import WriteBarrier
from broker.system.host_names import RESOLVER, Lookup, Resolver

HEARTBEAT_MS = 1_000
GOODBYE_LINGER_MS = 1_000

NOT_REACHABLE = "not reachable"
_CHECK_PORT = f"check that this is a node's client port (--port, default {PORT})"
NOT_A_CLIENT_PORT = f"reachable, but uses a different protocol: {_CHECK_PORT}"
CLOSED_EARLY = (
    f"reachable, but closes new connections: the node may be busy. If this persists, {_CHECK_PORT}"
)

_CONNECTED = int(zmq.EVENT_CONNECTED)
_UP = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_ENDED = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
_NO_ZMTP = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH)
_DOWN = int(zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED) | _ENDED | _NO_ZMTP
_POLLIN = int(zmq.POLLIN)

SIGNALED, READY = 1, 2
"""Flags returned by `Link.wait`: the wake signal is set, and the connection needs attention."""


class Link:
    """A single-use connection to a node. It starts connecting when created and never reconnects."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        node: str,
        wake: WakeSignal,
        names: Resolver = RESOLVER,
    ) -> None:
        """Start connecting to `node` (host:port). Other threads set `wake` to interrupt `wait`."""
        self.node = node
        self.up = False
        self.down = False
        self.served = False  #: set by the caller once the node has accepted the session
        self.fault = NOT_REACHABLE  #: reason for failure before the session was accepted
        self.is_reached = False  #: whether `fault` occurred after the connection was accepted
        self.has_other_ca = False  #: whether the URL's `ca_data` lacks the node's CA
        self.refused = True  #: true if the host refused the connection, false if none responded
        host, _, port = node.rpartition(":")
        self._host = host.removeprefix("[").removesuffix("]")
        self._port = (
            int(port) if port.isdecimal() else 0
        )  # an invalid port reported by a node makes the connection fail
        self._context, self._wake, self._names = context, wake, names
        self._socket: Any = None
        self._monitor: Any = None
        self._monitor_was_idle = False  #: as found by the last `wait`; used only once
        self._descriptor: tuple[int, os.stat_result] | None = None  #: of libzmq's TCP socket
        self._barrier: WriteBarrier | None = None
        self._address = ""  #: the IP address being connected to
        self._left: list[str] = []  #: remaining addresses to try
        self._lookup: Lookup | None = names.look_up(self._host, wake.set)
        self._poller = zmq.Poller()
        self._poller.register(wake.fd, zmq.POLLIN)
        self._finish_lookup()

    @property
    def is_delayed(self) -> bool:
        """Whether the link is resolving its host. The connect timeout excludes this phase."""
        return self._lookup is not None

    @property
    def is_connected(self) -> bool:
        """Whether the TCP connection was accepted, even if the handshake is incomplete."""
        return self._descriptor is not None

    @property
    def is_unanswered(self) -> bool:
        """Whether the node accepted the TCP connection but has not sent any data.

        The node may be busy or hung, because its kernel accepts connections in either case.
        """
        return False

    @property
    def is_private(self) -> bool:
        """Whether the connection is safe from eavesdropping because it uses loopback or TLS."""
        return self._address == "::1" or self._address.startswith("127.")

    def wait(self, timeout_ms: int) -> int:
        """Block until a message arrives, a caller sets the wake signal or the timeout expires.

        Return the flags `SIGNALED` and `READY` that apply, or 0 after a timeout.
        """
        if self.down:
            return READY
        if self._lookup is not None:
            timeout_ms = min(timeout_ms, int(self._lookup.left_s * 1000) + 1)
        flags, self._monitor_was_idle = 0, True
        for source, _ in self._poller.poll(timeout_ms):
            flags |= SIGNALED if source == self._wake.fd else READY
            if source is self._monitor:
                self._monitor_was_idle = False
        return flags

    def poll_events(self) -> None:
        """Process the socket monitor's events and update `up` and `down`."""
        if self._lookup is not None:
            self._finish_lookup()
        if self._monitor_was_idle:
            self._monitor_was_idle = False
            return
        while self._monitor is not None and self._monitor.get(zmq.EVENTS) & _POLLIN:
            report = parse_monitor_message(self._monitor.recv_multipart(zmq.NOBLOCK))
            if (event := report["event"]) == _CONNECTED:
                with suppress(OSError):
                    self._descriptor = report["value"], os.fstat(report["value"])
            elif event == _UP:
                self.up = True
            elif self.up:
                self._mark_down()
                return
            else:
                if event & (_ENDED | _NO_ZMTP):
                    self.fault = CLOSED_EARLY if event & _ENDED else NOT_A_CLIENT_PORT
                    self.is_reached = True
                self._connect_next()

    def _mark_down(self) -> None:
        """Mark an established link as down."""
        self.down = True
        if not self.served:
            self.fault, self.is_reached = CLOSED_EARLY, True

    def _finish_lookup(self) -> None:
        """Start connecting once name resolution has finished or timed out."""
        lookup = self._lookup
        assert lookup is not None
        if lookup.left_s:
            return
        self._lookup = None
        self._left = self._names.addresses(self._host, self._port)
        if not self._left:
            self.fault = f"not found: {lookup.fault}"
            self.refused = lookup.done
        self._connect_next()

    def _connect_next(self) -> None:
        self._close_socket()
        while self._left:
            self._address = self._left.pop(0)
            try:
                self._connect(self._address)
                return
            except (zmq.ZMQError, OSError, OverflowError) as error:
                # For example, an IPv6 address on a machine without IPv6.
                if self.fault == NOT_REACHABLE:
                    self.fault = f"{NOT_REACHABLE}: {error}"
                self._names.mark_failed(self._host, self._port, self._address)
                self._close_socket()
        self.down = True

    def _connect(self, address: str) -> None:
        self._descriptor = None
        self._socket = socket = self._context.socket(zmq.DEALER)
        # A random identity keeps the node from confusing two links. It must not start with 0.
        socket.set(zmq.ROUTING_ID, b"c" + os.urandom(15))
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.IMMEDIATE, 1),
            (zmq.SNDHWM, 0),
            (zmq.RCVHWM, 0),
            (zmq.RECONNECT_IVL, -1),
            (zmq.HEARTBEAT_IVL, HEARTBEAT_MS),
            (zmq.HEARTBEAT_TIMEOUT, 0),  # see `FormerLink`
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, 10),
            (zmq.TCP_KEEPALIVE_INTVL, 5),
            (zmq.TCP_KEEPALIVE_CNT, 3),
            (zmq.IPV6, int(":" in address)),
        ):
            socket.set(option, value)
        self._monitor = socket.get_monitor_socket(_CONNECTED | _UP | _DOWN)
        self._monitor.linger = 0
        place = f"[{address}]" if ":" in address else address
        socket.connect(f"tcp://{place}:{self._port}")
        self._poller.register(socket, zmq.POLLIN)
        self._poller.register(self._monitor, zmq.POLLIN)

    def _close_socket(self, *, linger_ms: int = 0) -> None:
        """Close the socket, and mark the address as failed if the session was never accepted."""
        socket, monitor = self._socket, self._monitor
        self._socket = self._monitor = None
        if socket is None:
            return
        if not self.served:
            self._names.mark_failed(self._host, self._port, self._address)
        for each in (socket, monitor):
            if each in self._poller:
                self._poller.unregister(each)
        if monitor is not None:
            socket.disable_monitor()
            monitor.close(0)
        socket.close(linger_ms)

    def send(self, frame: bytes) -> bool:
        """Send a frame. Return False if the link is down."""
        if self._socket is None:
            return False
        try:
            self._socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            self.down = True
            return False
        return True

    @property
    def has_unsent_data(self) -> bool:
        """Whether sent data is still buffered in this process.

        Always false here, because libzmq does not expose this. See `await_written`.
        """
        return False

    def await_written(self) -> None:
        """Block until libzmq's I/O thread has handed all sent frames to the kernel."""
        if self._barrier is None:
            self._barrier = WriteBarrier(self._context)
        self._barrier.wait()

    def receive(self) -> bytes | None:
        """Return the next frame from the node, or None if there is none."""
        if self._socket is None or not self._socket.get(zmq.EVENTS) & _POLLIN:
            return None
        frame: bytes = self._socket.recv(zmq.NOBLOCK)
        return frame

    def close(self, *, linger_ms: int = 0) -> None:
        """Close the link without blocking. Frames not sent within `linger_ms` are discarded."""
        self._lookup = None
        self._close_socket(linger_ms=linger_ms)
        if self._barrier is not None:
            self._barrier.close()
            self._barrier = None

    def after_fork(self) -> None:
        """Handle a fork in the child process, without disturbing the parent's connection.

        The child's copy of the socket would otherwise hide the parent's crash from the node.
        """
        if self._descriptor is not None and self.served and not self.down:
            number, identity = self._descriptor
            with suppress(OSError):
                if os.path.samestat(identity, os.fstat(number)):  # libzmq may have closed it
                    os.close(number)


class LinkFactory(Protocol):
    """Factory that starts connecting to a node and returns the link for that connection."""

    def __call__(
        self, context: zmq.Context[zmq.Socket[bytes]], node: str, wake: WakeSignal, names: Resolver
    ) -> Link: ...
