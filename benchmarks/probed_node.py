"""Variant of `raftmq node` that appends a JSON line to the file `memory` on two signals.

SIGUSR1   writes a `Reading` and, with PYTHONTRACEMALLOC=1, a snapshot file `traces-N`
SIGUSR2   collects garbage and writes the number of cyclic objects freed, by class
"""

import asyncio
import ctypes
import gc
import itertools
import re
import signal
import sys
import tracemalloc
from collections import Counter
from pathlib import Path

import msgspec

from broker.cli import main
from broker.server.node import Node

FILE = "memory"
MIB = 1 << 20


class Reading(msgspec.Struct, frozen=True):
    """Memory usage of a node at one point in time. Sizes are in MiB."""

    anonymous: float  #: resident and not file-backed: the memory that the node really needs
    mapped: float  #: resident file pages: the data file, Python and its libraries
    cached: float  #: size of the log entry caches, by their own accounting
    entries: int  #: number of entries in those caches
    blocks: int  #: blocks allocated by Python, about one per object
    free: float  #: free memory retained by the C library; 0 if unknown


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (
        ("before", ctypes.c_size_t * 8),
        ("fordblks", ctypes.c_size_t),
        ("keepcost", ctypes.c_size_t),
    )


_malloc_info = getattr(ctypes.CDLL(None), "mallinfo2", None)


def _free_bytes() -> int:
    if _malloc_info is None:
        return 0
    _malloc_info.restype = _MallocInfo
    return int(_malloc_info().fordblks)


def read(node: Node) -> Reading:
    """Return the memory usage of the node in this process."""
    kib = dict(re.findall(r"(Rss\w+):\s*(\d+)", Path("/proc/self/status").read_text()))
    caches = node._store.tail, node._store.reads
    return Reading(
        anonymous=int(kib["RssAnon"]) / 1024,
        mapped=(int(kib["RssFile"]) + int(kib["RssShmem"])) / 1024,
        cached=sum(cache.bytes for cache in caches) / MIB,
        entries=sum(len(cache._order) for cache in caches),
        blocks=sys.getallocatedblocks(),
        free=_free_bytes() / MIB,
    )


def garbage() -> Counter[str]:
    """Free the unreachable objects in reference cycles and return their counts by class."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    found = Counter(type(each).__qualname__ for each in gc.garbage)
    gc.garbage.clear()
    gc.collect()
    return found


def _write_line(answer: object) -> None:
    with open(FILE, "ab") as file:
        file.write(msgspec.json.encode(answer) + b"\n")


def _probe() -> None:
    run, numbers = Node.run, itertools.count()

    def note(node: Node) -> None:
        reading = read(node)
        if tracemalloc.is_tracing():
            tracemalloc.take_snapshot().dump(f"traces-{next(numbers)}")
        _write_line(reading)

    async def probed(node: Node) -> int:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGUSR1, note, node)
        loop.add_signal_handler(signal.SIGUSR2, lambda: _write_line(garbage()))
        return await run(node)

    Node.run = probed


def run_probed() -> None:
    """Run the command line with the signal handlers installed in its node."""
    _probe()
    main()


if __name__ == "__main__":
    run_probed()
