"""A minimal protocol client on one ZeroMQ socket, one operation at a time.

It shares no code with the real client, so tests see exactly what the node sends.
"""

import secrets
import time
from types import TracebackType

import zmq

from broker import protocol

WAIT_MS = 5000
RESPONSE_S = 30.0
"""A response can follow hundreds of operations that were sent without waiting."""


def hello(**changes: object) -> protocol.Hello:
    """Return a `Hello` for a session with a grace period of 1 ms."""
    fields: dict[str, object] = {
        "version": protocol.VERSION,
        "session": 0,
        "token": secrets.token_bytes(16),
        "vhost": "/",
        "user": "guest",
        "credentials": {},
        "grace_ms": 1,
        "client": {},
    }
    return protocol.Hello(**{**fields, **changes})  # type: ignore[arg-type]


class RawClient:
    """A DEALER socket connected to one port of a node. `open_session` opens a session."""

    def __init__(self, port: int, *, unread_frames_max: int = 1000, name: bytes = b"") -> None:
        """`unread_frames_max` is the receive high-water mark; `name` is the routing ID."""
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.linger = WAIT_MS
        self._socket.rcvhwm = unread_frames_max
        self._socket.sndtimeo = WAIT_MS
        if name:
            self._socket.setsockopt(zmq.ROUTING_ID, name)
        self._socket.connect(f"tcp://127.0.0.1:{port}")
        self.seq = 0

    def __enter__(self) -> RawClient:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._context.destroy(linger=WAIT_MS)

    def send(self, *parts: bytes) -> None:
        """Send one multipart ZeroMQ message."""
        self._socket.send_multipart(parts)

    def send_operations(self, *operations: protocol.AnyOperation, floor: int = 0) -> None:
        """Send operations in one frame without waiting for a response."""
        self.send(protocol.encode_operations(floor, list(operations)))

    def answers(self, timeout_ms: int = WAIT_MS) -> list[protocol.AnyAnswer]:
        """Return the responses in the next frame, or an empty list on timeout."""
        if not self._socket.poll(timeout_ms):
            return []
        return protocol.decode_answers(self._socket.recv())

    def open_session(self, **changes: object) -> protocol.Welcome:
        """Open a session."""
        self.send_operations(hello(**changes))
        deadline = time.monotonic() + RESPONSE_S
        while time.monotonic() < deadline:
            for answer in self.answers():
                if isinstance(answer, protocol.Welcome):
                    return answer
                assert not isinstance(answer, protocol.Denied), answer
        raise AssertionError("no Welcome")

    def ask(self, operation: protocol.AnyOperation) -> protocol.AnyAnswer:
        """Send an operation and return its response, resending it after a `Resync`."""
        self.send_operations(operation)
        seq = getattr(operation, "seq", None)
        others: list[protocol.AnyAnswer] = []
        deadline = time.monotonic() + RESPONSE_S
        while time.monotonic() < deadline:
            for answer in self.answers():
                if isinstance(answer, protocol.Confirmed) and seq in answer.seqs:
                    return answer
                if getattr(answer, "seq", None) == seq:
                    return answer
                if isinstance(answer, protocol.Resync):
                    self.send_operations(operation)
                others.append(answer)
        raise AssertionError(f"no answer to {operation}, but {others}")

    def next_seq(self) -> int:
        self.seq += 1
        return self.seq


def round_trip(port: int, queue: str, payload: bytes) -> bytes:
    """Declare a queue, then publish, get and acknowledge a message. Return its payload."""
    with RawClient(port) as client:
        client.open_session()
        client.ask(protocol.DeclareQueue(client.next_seq(), queue))
        done = client.ask(protocol.Publish(client.next_seq(), "", queue, True, 0, None, payload))
        assert isinstance(done, protocol.Confirmed), done
        got = client.ask(protocol.FetchMessage(client.next_seq(), queue))
        assert isinstance(got, protocol.Fetched), got
        acked = client.ask(
            protocol.SettleMessages(client.next_seq(), got.shard, got.queue, 0, (got.id,))
        )
        assert isinstance(acked, protocol.Confirmed), acked
        client.send_operations(protocol.Goodbye())
        return got.payload
