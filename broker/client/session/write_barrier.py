"""Waits until libzmq has written the frames that it was given, which it does not report.

libzmq writes in one thread for each context, in the order in which it is woken. So when a later
message has passed through that thread, the earlier ones are in the kernel, unless a socket's buffer
was full. An `inproc` socket would bypass the thread, so this uses a Unix socket.
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
from contextlib import ExitStack, suppress
from typing import Final

import zmq

logger = logging.getLogger(__name__)

TIMEOUT_MS: Final = 1000


class WriteBarrier:
    """Belongs to one thread. If it cannot be set up, it logs a warning and does not wait."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self._sockets: list[zmq.Socket[bytes]] = []
        self._in_flight = 0
        try:
            for kind in (zmq.PAIR, zmq.PAIR):  # which refuse a second peer
                self._sockets.append(socket := context.socket(kind))
                socket.linger, socket.rcvtimeo = 0, TIMEOUT_MS
            self._connect()
        except (OSError, zmq.ZMQError) as error:
            self.close()
            logger.warning("cannot wait for writes, so a crash may lose the last ones: %s", error)

    def _connect(self) -> None:
        sender, receiver = self._sockets
        with ExitStack() as stack:
            if sys.platform == "linux":  # an abstract name needs no writable folder
                address = f"ipc://@raftmq-{os.urandom(16).hex()}"
            else:
                address = f"ipc://{stack.enter_context(tempfile.TemporaryDirectory())}/barrier"
            receiver.bind(address)
            sender.connect(address)
            self.wait()  # connects, before the folder is removed

    def wait(self) -> None:
        """Return after `TIMEOUT_MS` at the latest."""
        if not self._sockets:
            return
        sender, receiver = self._sockets
        with suppress(zmq.Again):
            sender.send(b"", zmq.NOBLOCK)
            self._in_flight += 1
            while self._in_flight:
                receiver.recv()
                self._in_flight -= 1

    def close(self) -> None:
        while self._sockets:
            self._sockets.pop().close()
