"""Watches many sockets through a single file descriptor registered with the event loop.

uvloop's `add_reader` drops a socket after a reset even if it still has unread data, which would
lose a client's last messages.
"""

import asyncio
import selectors
import socket
from collections.abc import Callable


class SocketWatcher:
    """A selector attached to an event loop. `close` leaves the watched sockets open."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._selector = selector = selectors.DefaultSelector()
        self._afterward: list[Callable[[], None]] | None = None  #: a list during `_ready`
        loop.add_reader(selector.fileno(), self._ready)

    def set(self, sock: socket.socket, events: int, on_event: Callable[[int], None]) -> None:
        """Call `on_event` when any of `events` (READ, WRITE) occurs. Pass 0 to stop watching."""
        if not events:
            self.forget(sock)
        elif sock in self._selector.get_map():
            self._selector.modify(sock, events, on_event)
        else:
            self._selector.register(sock, events, on_event)

    def forget(self, sock: socket.socket) -> None:
        """Stop watching a socket, if it is watched."""
        if sock in self._selector.get_map():
            self._selector.unregister(sock)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Like the loop's `call_soon`, but from a socket's callback it saves a pass of the loop."""
        if self._afterward is None:
            self.loop.call_soon(callback)
        else:
            self._afterward.append(callback)

    def close(self) -> None:
        self.loop.remove_reader(self._selector.fileno())
        self._selector.close()

    def _ready(self) -> None:
        callbacks: list[Callable[[], None]] = []
        self._afterward = callbacks
        try:
            for key, events in self._selector.select(0):
                key.data(events)
        finally:
            self._afterward = None
            for callback in callbacks:
                callback()
