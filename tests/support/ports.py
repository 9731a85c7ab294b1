"""Allocates ports for concurrent test runs. Each process reserves whole blocks.

The first port of a block serves as a lock: the process that binds it owns the rest until it exits.
Concurrent runs and workers therefore never hand out the same port, even before anything listens on
it.
"""

import contextlib
import os
import random
import socket
from collections.abc import Iterator

BLOCK = 100
# This range is below the ports of `raftmq demo` and below the kernel's ephemeral range. Otherwise a
# client that reconnects to a dead node could be assigned that node's port and connect to itself.
_BLOCKS = range(10000, 17600, BLOCK)

_locks: list[socket.socket] = []
_left: Iterator[int] = iter(())
_owner = 0


def free_port() -> int:
    """Return an unused port that has not been handed out by any running test process."""
    global _left, _owner
    if _owner != os.getpid():  # a forked child must not use its parent's block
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
