"""`make bench-shapes`: compares common Celery workloads on three nodes, Redis and PostgreSQL.

    python -m benchmarks.shapes --only chain-50,forget-group --rounds 5
    python -m benchmarks.shapes --write

RaftMQ has late acknowledgement and 2 ms more per fsync. Redis persists nothing, and runs
with the same Celery settings and with Celery's defaults. Needs Redis, a C compiler and `ss`.

PostgreSQL has one synchronous standby and the same disk delay; see `shapes_app` for its settings.
It is included if the server and the `pgmq` package are installed.

One client and one prefork worker with two processes run each workload, without a network delay.
A backlog is queued while both processes are occupied, and only its draining is timed.
"""

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from benchmarks import blocks, peers, shapes_app, shapes_report
from benchmarks.busy_worker import Contestant, cloud_disks, rotated, started
from benchmarks.io_totals import DiskTotals, traffic_bytes
from benchmarks.optimized_python import run_optimized
from benchmarks.peers import Peer
from benchmarks.postgresql_server import postgresql_is_installed, postgresql_server
from benchmarks.production_load import count, some_of
from benchmarks.redis_server import redis_is_installed
from benchmarks.shapes_app import CELERY_DEFAULTS, SHAPES
from benchmarks.shapes_report import Cost, Results
from benchmarks.workloads import Target
from tests.end_to_end.storage.stalls import c_compiler
from tests.support.cluster import ROOT

APPLICATION = Path(shapes_app.__file__)
WARM_UP = ("round-trip", "drain-10ms")
"""Untimed shapes, during which clients connect and move to their leaders."""


def _run(contestant: Contestant, name: str, totals: Callable[[], Sequence[int]] = tuple) -> Cost:
    contestant.request(name)  # prepares
    before = totals()
    seconds = contestant.request(name)
    counted = [now - then for now, then in zip(totals(), before, strict=True)]
    contestant.request(name)  # cleans up
    return Cost(*(total / SHAPES[name].units for total in (seconds, *counted)))


def _start_brokers(stack: ExitStack, folder: Path, disk: DiskTotals) -> list[Peer]:
    def start(kind: str) -> Peer:
        place = Path(tempfile.mkdtemp(dir=folder))
        return stack.enter_context(peers.running(place, {}, 0, 0, [kind]))[0]

    with patch.dict(os.environ, disk.environment):
        raftmq = start("raftmq-3")
    stack.enter_context(cloud_disks([raftmq], folder))
    redis = start("redis")
    name = f"{redis.name}, Celery's defaults"
    brokers = [raftmq, redis, replace(start("redis"), name=name, settings={CELERY_DEFAULTS: "1"})]
    if not postgresql_is_installed():
        print("Skipping PostgreSQL: it needs the server, Kombu 5.7 and the pgmq package.")
        return brokers
    folder.chmod(0o711)
    with patch.dict(os.environ, LD_PRELOAD=disk.environment["LD_PRELOAD"]):
        url, pids, version = stack.enter_context(postgresql_server(folder / "postgresql"))
    results = url.replace("pgmq", "db+postgresql+psycopg", 1)
    postgresql = Peer(f"PostgreSQL {version}, 2 servers", Target(url, pids, 0, 0), results)
    stack.enter_context(cloud_disks([postgresql], folder))
    return [*brokers, postgresql]


def measure(names: Sequence[str], rounds: int, folder: Path) -> Results:
    """Run each shape once per round, so that a disturbance affects only one of its rounds."""
    disk = DiskTotals(folder)
    with ExitStack() as stack:
        brokers = _start_brokers(stack, folder, disk)
        contestants = stack.enter_context(started(brokers, folder, "shapes", APPLICATION))
        raftmq = contestants[0]

        def totals() -> list[int]:
            return [*disk.read(), traffic_bytes(node.peer_port for node in brokers[0].nodes)]

        for name in WARM_UP:
            for each in contestants:
                _run(each, name)
        results: Results = {name: {each.name: [] for each in contestants} for name in names}
        for number in range(rounds):
            for name in names:
                print(f"round {number + 1} of {rounds}: {name}", flush=True)
                for each in [raftmq] if SHAPES[name].is_paced else rotated(contestants, number):
                    if SHAPES[name].needs_control and each.name.startswith("PostgreSQL"):
                        continue
                    cost = _run(each, name, totals) if each is raftmq else _run(each, name)
                    results[name][each.name].append(cost)
    return results


def arguments(words: list[str]) -> argparse.Namespace:
    """Return the options, exiting immediately if they are invalid."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.shapes", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rounds", type=count, default=3, help="default: %(default)s")
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--only", type=some_of(SHAPES), default=list(SHAPES), help=", ".join(SHAPES))
    scope.add_argument("--write", action="store_true", help="update the documentation's tables")
    given = parser.parse_args(words)
    if not (redis_is_installed() and c_compiler() and shutil.which("ss")):
        parser.error("this benchmark needs redis-server, the redis package, a C compiler and ss")
    return given


def main() -> None:
    """Run the benchmark and print the results."""
    given = arguments(sys.argv[1:])
    run_optimized()
    peers.clean_up_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="raftmq-shapes-") as name:
        results = measure(given.only, given.rounds, Path(name))
    tables = shapes_report.times(results, given.only), shapes_report.counters(results, given.only)
    print(f"\nOn {blocks.machine()}:", *tables, sep="\n\n")
    if given.write:
        shapes_report.write(results, given.rounds, ROOT)


if __name__ == "__main__":
    main()
