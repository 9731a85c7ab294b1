"""A TCP proxy whose connections a test can cut.

with Link(node.address) as link:
    ... Client(f"raftmq://{link.address}//") ...
    link.cut()   # resets all connections and rejects new ones
    link.stall()  # passes nothing on, not even a close, like a network that drops packets
    link.restore()  # accepts new connections again
"""

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator
from types import TracebackType

PROXY_HOST = "127.0.0.2"
"""An address on which a link can use the same port as its node."""

CHUNK = 1 << 16
_RESET = struct.pack("ii", 1, 0)  # with a zero SO_LINGER, close sends RST instead of FIN


class Link:
    """Forwards connections from `address` to a target, with one thread per direction."""

    def __init__(self, target: str, host: str = "127.0.0.1", port: int = 0) -> None:
        """Listen on `host` and `port` (0 for any) and forward to `target` (host:port)."""
        target_host, _, target_port = target.rpartition(":")
        self._target = (target_host, int(target_port))
        self._listener = socket.create_server((host, port))
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self._lock = threading.Lock()
        self._ends: set[socket.socket] = set()
        self._whole = True
        self._to_target, self._from_target = threading.Event(), threading.Event()
        self.restore()
        self.opened = 0  #: number of connections so far
        threading.Thread(target=self._listen, daemon=True).start()

    def __enter__(self) -> Link:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.cut()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def cut(self) -> None:
        """Reset all current and future connections."""
        with self._lock:
            self._whole = False
            ends, self._ends = self._ends, set()
        for end in ends:
            _reset(end)
        self._to_target.set()
        self._from_target.set()

    def stall(self, *, requests: bool = True, responses: bool = True) -> None:
        """Hold back the data of all current and future connections in the given directions."""
        for is_stalled, flows in ((requests, self._to_target), (responses, self._from_target)):
            if is_stalled:
                flows.clear()

    @contextlib.contextmanager
    def delaying_open_connections(self) -> Iterator[None]:
        """Hold back the requests of the current connections, but not those of new ones."""
        delayed, self._to_target = self._to_target, threading.Event()
        self._to_target.set()
        delayed.clear()
        try:
            yield
        finally:
            delayed.set()

    def restore(self) -> None:
        """Accept new connections again, and pass on what was held back."""
        with self._lock:
            self._whole = True
        self._to_target.set()
        self._from_target.set()

    def _listen(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
            except OSError:
                return
            try:
                far = socket.create_connection(self._target, timeout=5)
            except OSError:
                _reset(near)
                continue
            far.settimeout(None)
            with self._lock:
                whole = self._whole
                if whole:
                    self._ends |= {near, far}
                    self.opened += 1
            if not whole:
                _reset(near)
                _reset(far)
                continue
            for way in ((near, far, self._to_target), (far, near, self._from_target)):
                threading.Thread(target=self._pass, args=way, daemon=True).start()

    def _pass(self, source: socket.socket, sink: socket.socket, flows: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(CHUNK):
                flows.wait()
                with contextlib.suppress(OSError):  # the other direction passes the close on
                    sink.sendall(data)
        flows.wait()
        with self._lock:
            self._ends -= {source, sink}
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def _reset(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        # A thread blocked in recv keeps the descriptor open, so wake it first.
        end.shutdown(socket.SHUT_RD)
        end.close()
