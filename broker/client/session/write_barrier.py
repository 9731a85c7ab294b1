"""Waits until libzmq has written the frames that it was given, which it does not report.

libzmq writes in one thread for each context, in the order in which it is woken. So when a later
message has passed through that thread, the earlier ones are in the kernel, unless a socket's buffer
was full. An `inproc` socket would bypass the thread, so this uses a private Unix socket.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from typing import Final

import zmq

TIMEOUT_MS: Final = 1000


class WriteBarrier:
    """Belongs to one thread. Where Unix sockets are unavailable, it does not wait."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self._sender, self._receiver = context.socket(zmq.PUSH), context.socket(zmq.PULL)
        self._sender.linger = self._receiver.linger = 0
        self._receiver.rcvtimeo = TIMEOUT_MS
        self._in_flight, self._is_usable = 0, True
        try:
            with tempfile.TemporaryDirectory(prefix="raftmq-") as folder:
                self._receiver.bind(f"ipc://{folder}/barrier")
                self._sender.connect(f"ipc://{folder}/barrier")
                self._is_usable = self.wait()  # connects, before the folder is removed
        except (OSError, zmq.ZMQError):
            self._is_usable = False

    def wait(self) -> bool:
        """Return False if the barrier is unavailable, or libzmq's thread has not run in time."""
        if not self._is_usable:
            return False
        with suppress(zmq.Again):
            self._sender.send(b"", zmq.NOBLOCK)
            self._in_flight += 1
            while self._in_flight:
                self._receiver.recv()
                self._in_flight -= 1
            return True
        return False

    def close(self) -> None:
        self._sender.close()
        self._receiver.close()
