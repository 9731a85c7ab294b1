"""Measures the cost of a durable write, through the journal and directly to LMDB.

`python -m benchmarks.store` (`make bench-store`) writes one entry at a time to one of 8 groups.
The two methods alternate every few hundred writes, so that machine noise affects both equally, and
the samples of all rounds are pooled. `--writers 3` runs three concurrent processes with separate
directories, like three nodes on one machine.
"""

import argparse
import multiprocessing
import os
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from raftlog.group_state import Identity
from raftlog.messages import Entry, HardState
from raftlog.store.journal import JOURNAL_BYTES
from raftlog.store.store import LmdbStore
from raftlog.write import GroupWrite

GROUPS = 8
MAP_BYTES = 8 << 30
CACHE_BYTES = 64 << 20
ROUND_BYTES_MAX = 8 << 20
"""Maximum bytes per round, which reduces the number of writes for large entries."""


class Round(NamedTuple):
    """One writer's measurements for a series of consecutive writes."""

    seconds: list[float]  #: duration of each write
    cpu_seconds: float  #: total for all writes


def main() -> None:
    """Run the benchmark and print the results."""
    given = _arguments()
    print(
        f"{given.writers} writer(s), a journal of {given.journal_bytes >> 10} KiB, "
        f"{given.rounds} rounds, in ms"
    )
    print(
        "entry KiB | LMDB: mean  p50    p99    CPU | journal: mean p50  p99    CPU | "
        "mean, of LMDB's"
    )
    for kib in [float(text) for text in given.kib.split(",")]:
        straight, journaled = _measure(given, int(kib * 1024))
        share = _mean(journaled) / _mean(straight)
        print(
            f"{kib:9g} | {_figures(straight)} | {_figures(journaled)} | {share:.2f}",
            flush=True,
        )


def _measure(given: argparse.Namespace, size: int) -> tuple[list[Round], list[Round]]:
    """Return the rounds measured without and with the journal."""
    count = max(10, min(given.writes, ROUND_BYTES_MAX // size))
    measured: tuple[list[Round], list[Round]] = ([], [])
    with tempfile.TemporaryDirectory(dir=given.directory, prefix="raftmq-bench-") as folder:
        pipes, processes = [], []
        for number in range(given.writers):
            near, far = multiprocessing.Pipe()
            arguments = (far, Path(folder) / str(number), size, given.journal_bytes)
            process = multiprocessing.Process(target=_write, args=arguments)
            process.start()
            pipes.append(near)
            processes.append(process)
        for number in range(2 * given.rounds):
            for pipe in pipes:
                pipe.send((number % 2, count))
            measured[number % 2].extend([pipe.recv() for pipe in pipes])
        for pipe, process in zip(pipes, processes, strict=True):
            pipe.send(None)
            process.join()
    return measured


def _write(pipe: Connection, path: Path, size: int, journal_bytes: int) -> None:
    """Run the rounds requested over the pipe until it sends None."""
    stores = [_open(path / "straight", 0), _open(path / "journal", journal_bytes)]
    last = [[0] * GROUPS, [0] * GROUPS]
    data = os.urandom(size)
    while (told := pipe.recv()) is not None:
        which, count = told
        store, indices = stores[which], last[which]
        seconds = []
        cpu = time.process_time()
        for number in range(count):
            group = number % GROUPS
            indices[group] += 1
            entry = Entry(indices[group], 1, 0, data)
            start = time.perf_counter()
            store.write([GroupWrite(group, HardState(1, 1, entry.index - 1), [entry])])
            seconds.append(time.perf_counter() - start)
        pipe.send(Round(seconds, time.process_time() - cpu))
    for store in stores:
        store.close()


def _open(path: Path, journal_bytes: int) -> LmdbStore:
    return LmdbStore.open(
        path,
        Identity("bench", "n1"),
        dict.fromkeys(range(GROUPS), (1, 2, 3)),
        map_bytes=MAP_BYTES,
        cache_bytes=CACHE_BYTES,
        journal_bytes=journal_bytes,
    )


def _mean(rounds: list[Round]) -> float:
    seconds = [each for round_ in rounds for each in round_.seconds]
    return sum(seconds) / len(seconds)


def _figures(rounds: list[Round]) -> str:
    seconds = sorted(each for round_ in rounds for each in round_.seconds)
    cpu = sum(round_.cpu_seconds for round_ in rounds) / len(seconds)
    middle, high = seconds[len(seconds) // 2], seconds[int(len(seconds) * 0.99)]
    return " ".join(f"{1e3 * figure:6.3f}" for figure in (_mean(rounds), middle, high, cpu))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.store", description=__doc__)
    parser.add_argument("--directory", type=Path, help="directory on the disk to measure")
    parser.add_argument("--kib", default="0.2,1,10,30,100,1000", help="entry sizes")
    parser.add_argument("--writers", type=int, default=1, help="concurrent processes")
    parser.add_argument("--writes", type=int, default=500, help="maximum writes per round")
    parser.add_argument("--rounds", type=int, default=6, help="rounds per method")
    parser.add_argument("--journal-bytes", type=int, default=JOURNAL_BYTES)
    return parser.parse_args()


if __name__ == "__main__":
    main()
