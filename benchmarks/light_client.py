"""Many broker connections in one thread, at a small fraction of the real client's CPU cost.

A connection is a non-blocking socket with a session, and sends one operation per frame. It neither
retries nor reconnects, so a rejection or a lost connection raises `LoadError`.
"""

import os
import select
import socket
import time
from collections.abc import Callable
from typing import Any

from broker import protocol as p
from broker.wire import zmtp

RECEIVE_BYTES = 64 << 10
FRAME_BYTES_MAX = 64 << 20
WAIT_S = 30.0

OnResponse = Callable[[Any], None]
"""Receives the value of a `Replied`, or None for a `Confirmed`."""


class LoadError(Exception):
    """The broker rejected an operation, closed a connection or did not respond in time."""


class LightConnection:
    """One session on one node. `LightClients.connect` creates it."""

    def __init__(self, address: str, program: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), WAIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.welcome: p.Welcome | None = None
        self.seq = 1  #: the seq of the next operation
        self.pending: dict[int, OnResponse | None] = {}  #: by seq, in ascending order
        self.on_delivery: Callable[[p.MessageDelivery], None] | None = None
        self.resyncs = 0  #: leader changes and lost frames that the node has reported
        self._decoder = zmtp.ZmtpDecoder(frozenset({b"ROUTER"}), FRAME_BYTES_MAX)
        client = {"hostname": "bench", "pid": str(os.getpid()), "program": program}
        hello = p.Hello(p.VERSION, 0, os.urandom(16), "/", "guest", {}, 0, client, 1, 1)
        frame = zmtp.encode_frame(p.encode_operations(1, [hello]))
        self.socket.sendall(zmtp.encode_handshake(b"DEALER") + frame)
        self.socket.setblocking(False)

    def send(self, operation: Any, on_response: OnResponse | None = None) -> None:
        """Send an operation, whose seq must be `self.seq`."""
        pending = self.pending
        pending[self.seq] = on_response
        self.seq += 1
        frame = zmtp.encode_frame(p.encode_operations(next(iter(pending)), [operation]))
        if self.socket.send(frame) != len(frame):
            raise LoadError("the socket's send buffer is full")

    def send_batch(self, operations: list[Any]) -> None:
        """Send operations with consecutive seqs in one frame, and block until it is written."""
        self.pending.update(dict.fromkeys(range(self.seq, self.seq + len(operations))))
        self.seq += len(operations)
        self.socket.settimeout(WAIT_S)
        floor = next(iter(self.pending))
        self.socket.sendall(zmtp.encode_frame(p.encode_operations(floor, operations)))
        self.socket.setblocking(False)

    def receive(self) -> None:
        """Read from the socket once, and handle the responses that have arrived."""
        data = self.socket.recv(RECEIVE_BYTES)
        if not data:
            raise LoadError("the node closed a connection")
        decoder = self._decoder
        for frame in decoder.receive(data):
            for answer in p.decode_answers(frame):
                self._handle(answer)
        if decoder.answers:
            self.socket.send(decoder.answers)
            decoder.answers = b""

    def _handle(self, answer: p.AnyAnswer) -> None:
        if type(answer) is p.Confirmed:
            for seq in answer.seqs:
                if on_response := self.pending.pop(seq, None):
                    on_response(None)
        elif type(answer) is p.Replied:
            if on_response := self.pending.pop(answer.seq, None):
                on_response(answer.value)
        elif type(answer) is p.MessageDelivery and self.on_delivery is not None:
            self.on_delivery(answer)
        elif type(answer) is p.Welcome:
            self.welcome = answer
        elif type(answer) is p.Resync:
            self.resyncs += 1
        elif type(answer) is not p.Beat:
            raise LoadError(f"unexpected response: {answer!r:.300}")


class LightClients:
    """A set of connections and the event loop that serves them."""

    def __init__(self) -> None:
        self.connections: dict[int, LightConnection] = {}  #: by file descriptor
        self._poller = select.epoll()

    def connect(self, address: str, program: str = "bench") -> LightConnection:
        """Connect to a host:port. The session is open once the connection has a `welcome`."""
        connection = LightConnection(address, program)
        self.connections[connection.socket.fileno()] = connection
        self._poller.register(connection.socket, select.EPOLLIN)
        return connection

    def disconnect(self, connection: LightConnection) -> None:
        """Close a connection without ending its session, as a killed process does."""
        del self.connections[connection.socket.fileno()]
        connection.socket.close()

    def poll(self, timeout_s: float, events_max: int = -1) -> None:
        """Wait for data on any connection, and handle it."""
        connections = self.connections
        for descriptor, _ in self._poller.poll(timeout_s, events_max):
            if connection := connections.get(descriptor):
                connection.receive()

    def run_until(self, condition: Callable[[], object], what: str, wait_s: float = WAIT_S) -> None:
        """Serve the connections until `condition` holds, or raise `LoadError` after `wait_s`."""
        deadline = time.monotonic() + wait_s
        while not condition():
            if time.monotonic() > deadline:
                raise LoadError(f"timed out waiting for {what}")
            self.poll(0.05)

    def wait_idle(self) -> None:
        """Wait until every session is open and every operation has a response."""
        connections = self.connections.values()
        self.run_until(
            lambda: all(each.welcome and not each.pending for each in connections), "responses"
        )

    def call(self, connection: LightConnection, operation: Any) -> Any:
        """Send an operation and return the value of its response."""
        values: list[Any] = []
        connection.send(operation, values.append)
        self.run_until(lambda: values, f"the response to {type(operation).__name__}")
        return values[0]

    def close(self) -> None:
        for connection in list(self.connections.values()):
            self.disconnect(connection)
        self._poller.close()
