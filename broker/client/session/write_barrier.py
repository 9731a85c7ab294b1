"""Waits until libzmq has written its queued frames, which libzmq does not report itself.

libzmq writes from one thread per context, in the order in which that thread is woken. Once a later
marker message has passed through that thread, the earlier frames are therefore in the kernel,
unless a socket's buffer was full. The marker uses a Unix socket because `inproc` would bypass the
thread.
"""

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
    """Lets one thread wait until a ZeroMQ context has written its queued frames to the kernel.

    If the barrier cannot be set up, it logs a warning and `wait` does nothing.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self._sockets: list[zmq.Socket[bytes]] = []
        self._in_flight = 0
        try:
            for kind in (zmq.PAIR, zmq.PAIR):  # PAIR sockets reject a second peer
                self._sockets.append(socket := context.socket(kind))
                socket.linger, socket.rcvtimeo = 0, TIMEOUT_MS
            self._connect()
        except (OSError, zmq.ZMQError) as error:
            self.close()
            logger.warning(
                "cannot flush socket writes; a crash may lose recent messages: %s", error
            )

    def _connect(self) -> None:
        sender, receiver = self._sockets
        with ExitStack() as stack:
            if sys.platform == "linux":  # an abstract socket name needs no writable directory
                address = f"ipc://@raftmq-{os.urandom(16).hex()}"
            else:
                address = f"ipc://{stack.enter_context(tempfile.TemporaryDirectory())}/barrier"
            receiver.bind(address)
            sender.connect(address)
            self.wait()  # complete the connection before the directory is removed

    def wait(self) -> None:
        """Block until earlier frames have reached the kernel, for at most `TIMEOUT_MS`."""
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
