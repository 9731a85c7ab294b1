"""Ports for tests that run side by side: each process takes whole blocks of them for itself.

The first port of a block is the lock: who could bind it has the rest until its process ends.
So two runs, or the workers of one, never give the same port to two nodes, though nobody
listens yet on a port that was just given out.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
from collections.abc import Iterator

BLOCK = 100
# Below those that `raftmq demo` takes, and below the range from which the kernel takes ports
# for outgoing connections: a client that reconnects to a dead node could otherwise be given
# that very port, and connect to itself.
_BLOCKS = range(10000, 17600, BLOCK)

_locks: list[socket.socket] = []
_left: Iterator[int] = iter(())
_owner = 0


def free_port() -> int:
    """A port nobody listens on, and which neither this process nor another was given."""
    global _left, _owner
    if _owner != os.getpid():  # a fork must not go on with its parent's block
        _left, _owner = iter(()), os.getpid()
    while True:
        for port in _left:
            with contextlib.suppress(OSError), socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
                return port
        _left = iter(_new_block())


def _new_block() -> range:
    for start in random.sample(_BLOCKS, len(_BLOCKS)):
        lock = socket.socket()
        try:
            lock.bind(("127.0.0.1", start))
        except OSError:
            lock.close()
            continue
        _locks.append(lock)
        return range(start + 1, start + BLOCK)
    raise AssertionError(f"no block of ports is free from {_BLOCKS.start} to {_BLOCKS.stop}")
