"""Measures the state machine's CPU time per message for different numbers of fairness keys.

    python -m benchmarks.keys [--before DIRECTORY]

The queue has a backlog of 200,000 messages. Each round publishes 50 more, and a worker starts and
finishes 50. With --before, a queue without keys is measured alternately in this source tree and in
that of an earlier version.
"""

import argparse
import gc
import subprocess
import sys
import time
import tracemalloc
from itertools import count
from pathlib import Path
from typing import Any

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire.effects import Deliver
from broker.wire.settings import QueueSettings

WAITING, AT_A_TIME, ROUNDS, REPEATS = 200_000, 50, 200, 7
QUEUE, PUBLISHER, WORKER = 1, 7, 8


class Traffic:
    """Queue with a backlog spread over `keys` fairness keys; 0 disables keys."""

    def __init__(self, keys: int, limits: dict[str, Any] | None = None) -> None:
        self.shard = ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda *_: 1)
        self.keys, self._seqs, self._numbers, self._out = keys, count(1), count(), []
        settings = QueueSettings()
        if limits:
            from broker.wire.key_limits import limits_of  # missing in earlier versions

            settings = QueueSettings(limits=limits_of(None, limits))
        self._apply([c.QueueCreate(QUEUE, 0, None, settings)])
        for _ in range(WAITING // 1000):
            self._apply(self._publishes(1000))
        self._apply([c.Subscribe(*self._head(WORKER), 1, QUEUE, AT_A_TIME)])

    def _head(self, session: int) -> tuple[int, int, int]:
        seq = next(self._seqs)
        return session, seq, seq

    def _publishes(self, many: int) -> list[Any]:
        commands = []
        for _, number in zip(range(many), self._numbers, strict=False):
            options: dict[str, Any] = {"key": number}
            if self.keys:
                options["key-name"] = f"customer-{number * 7919 % self.keys}"
            commands.append(c.Enqueue(*self._head(PUBLISHER), (QUEUE,), "", "", 0, options, b""))
        return commands

    def _apply(self, commands: list[Any]) -> float:
        index, began = self.shard.applied + 1, time.thread_time()
        effects = self.shard.apply(index, 1000 + 10 * index, commands)
        spent = time.thread_time() - began
        self._out += [each.id for each in effects if type(each) is Deliver]
        return spent

    def micros(self) -> float:
        spent = 0.0
        for _ in range(ROUNDS):
            ids, self._out = tuple(self._out), []
            assert len(ids) == AT_A_TIME
            spent += self._apply(self._publishes(AT_A_TIME))
            for outcome in (c.Outcome.BEGUN, c.Outcome.ENDED):
                spent += self._apply([c.Settle(*self._head(WORKER), QUEUE, outcome, ids)])
        return spent / (ROUNDS * AT_A_TIME) * 1e6

    def best(self) -> float:
        """Return the minimum of several runs, because other load can only add time."""
        gc.freeze()
        return min(self.micros() for _ in range(REPEATS))


def _plain_in(tree: Path) -> float:
    program = f"import runpy; print(runpy.run_path({__file__!r})['Traffic'](0).best())"
    return float(subprocess.check_output([sys.executable, "-c", program], cwd=tree))


def _bytes(keys: int) -> int:
    tracemalloc.start()
    kept = Traffic(keys)
    size = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    del kept
    return size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--before", type=Path, help="the tree of an earlier version")
    before = parser.parse_args().before
    if before is not None:
        turns = [(_plain_in(before), _plain_in(Path.cwd())) for _ in range(5)]
        then, now = map(min, zip(*turns, strict=True))
        print(f"no keys: {then:.2f} µs before, {now:.2f} µs now")
    limits = {"running-per-key": 1000, "rate-per-key": "100000/s", "rate": "100000/s"}
    print("   keys    µs/message  with limits    ms/checkpoint")
    for keys in (0, 1, 100, 10_000, 100_000):
        traffic = Traffic(keys)
        free, began = traffic.best(), time.thread_time()
        traffic.shard.snapshot()
        saved_ms = (time.thread_time() - began) * 1000
        print(f"{keys:7,} {free:13.1f} {Traffic(keys, limits).best():12.1f} {saved_ms:16.0f}")
    none, one, many = _bytes(0), _bytes(1), _bytes(100_000)
    print(f"{(one - none) / WAITING:.0f} more bytes per message, {(many - one) / 1e5:.0f} per key")


if __name__ == "__main__":
    main()
