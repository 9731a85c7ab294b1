"""A TCP link that a test can cut: a listener that passes bytes on to one address.

with Link(node.address) as link:
    ... Client(f"raftmq://{link.address}//") ...
    link.cut()          both ends see a reset, and nobody gets through
    link.mend()         who connects again gets through again
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from types import TracebackType

CHUNK = 1 << 16
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER of no time: close says RST, not FIN


class Link:
    """Passes on what arrives at `address`; one thread for each direction of each connection."""

    def __init__(self, target: str, host: str = "127.0.0.1", port: int = 0) -> None:
        """target: host:port. host, port: where it listens; 0 is any free port."""
        target_host, _, target_port = target.rpartition(":")
        self._target = (target_host, int(target_port))
        self._listener = socket.create_server((host, port))
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self._lock = threading.Lock()
        self._ends: set[socket.socket] = set()
        self._whole = True
        self.opened = 0  #: connections so far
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
        """Reset every connection, and those that come."""
        with self._lock:
            self._whole = False
            ends, self._ends = self._ends, set()
        for end in ends:
            _reset(end)

    def mend(self) -> None:
        """Let through who comes from now on."""
        with self._lock:
            self._whole = True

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
            for source, sink in ((near, far), (far, near)):
                threading.Thread(target=self._pass, args=(source, sink), daemon=True).start()

    def _pass(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(CHUNK):
                sink.sendall(data)
        with self._lock:
            self._ends -= {source, sink}
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def _reset(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        # A thread that waits in recv keeps the descriptor busy: wake it first.
        end.shutdown(socket.SHUT_RD)
        end.close()
