"""`WakeSignal`, which wakes a thread that is polling file descriptors."""

import _socket
import os
import socket
import sys
from collections.abc import Callable
from functools import partial

try:  # eventlet patches the `os` functions to switch greenlets
    from posix import read, write
except ImportError:  # Windows, where only sockets can be polled
    from os import read, write


class WakeSignal:
    """A thread-safe flag backed by a file descriptor that is readable from `set` until `clear`.

    The descriptor is closed only on garbage collection, because any holder of a reference may still
    call `set`.
    """

    __slots__ = ("_close", "_read", "_write", "fd")

    def __init__(self) -> None:
        self._write: Callable[[bytes], int]
        self._read: Callable[[int], bytes]
        self._close: Callable[[], None] = close_all  # a no-op, in case opening fails below
        if hasattr(os, "eventfd"):
            self.fd = fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._write, self._read = partial(write, fd), partial(read, fd)
            self._close = partial(os.close, fd)
        else:
            near, far = _socket_pair()
            self.fd = near.fileno()
            self._write, self._read = far.send, near.recv
            self._close = partial(close_all, near, far)

    def set(self) -> None:
        try:
            self._write(_ONE)
        except BlockingIOError:
            pass  # the buffer is full, so the descriptor is already readable

    def clear(self) -> None:
        try:
            while len(self._read(4096)) == 4096:
                pass
        except BlockingIOError:
            pass

    def __del__(self) -> None:
        self._close()


_ONE = (1).to_bytes(8, sys.byteorder)
"""The value 1 in the 8-byte format that eventfd requires."""


def _socket_pair() -> tuple[_socket.socket, _socket.socket]:
    """Return a pair of connected non-blocking sockets that gevent and eventlet have not patched."""
    near, far = (_socket.socket(fileno=each.detach()) for each in socket.socketpair())
    near.setblocking(False)
    far.setblocking(False)
    if far.family == _socket.AF_INET:  # Windows: Nagle's algorithm would delay a second wake-up
        far.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
    return near, far


def close_all(*sockets: _socket.socket) -> None:
    for each in sockets:
        each.close()
