"""`make bench-report`: runs the benchmarks and updates docs/reference/benchmarks.md.

    python -m benchmarks.comparison                      all parts
    python -m benchmarks.comparison --skip memory        skip the hour-long memory test
    python -m benchmarks.comparison --only slow-disk     update only this block
    python -m benchmarks.comparison --beside NAME=URL    include an already running broker
    python -m benchmarks.comparison --again              re-render the last run of the first three

    steady       Celery under steady load with RaftMQ, Redis and RabbitMQ
    comparison   the same brokers at full speed
    curves       the same brokers with increasing numbers of publishers, messages and queues
    slow-disk    one of three disks takes 300 ms per fsync
    crowd        1,000 clients reconnect after their node is killed
    memory       memory usage under steady load

The first two parts also print the goals. To measure steady load without
writing a page, see `python -m benchmarks.production_load --help`.

The first three parts start RaftMQ (with three nodes and with one), Redis and a three-node RabbitMQ
cluster on this machine. Every broker runs the same workloads in each round. Redis needs
`redis-server` on the PATH and the `redis` package; RabbitMQ needs `rabbitmq-server` and `epmd`.
Brokers that are not installed are skipped.

In the comparison, confirmed publishes and locks are timed after a warm-up. "Tasks per second" is
the rate at which a worker drains a full queue, and `delay().get()` is the median latency of one
task at a time.
"""

import argparse
import shlex
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import msgspec

from benchmarks import (
    blocks,
    crowd,
    crowd_report,
    goals,
    memory,
    page,
    peers,
    production_load,
    production_report,
    slow_disk,
)
from benchmarks.alternation import redis_client, timed
from benchmarks.curves import CURVES, LATENCY
from benchmarks.figures import RATES, Comparison
from benchmarks.locks import raftmq_pair, redis_pair
from benchmarks.meter import machine_cpu_s, process_cpu_s
from benchmarks.optimized_python import run_optimized
from benchmarks.peers import Peer
from benchmarks.production_load import count
from benchmarks.results_app import application
from benchmarks.workers import APPLICATION, worker
from benchmarks.workloads import WORKLOADS
from broker.client import Client
from tests.support.cluster import ROOT

PROGRAM = "python -m benchmarks.comparison"
SETTLE_S = 1.0
IDLE_S = 5.0
LOCK = "acquire and release a lock, ms"


def main() -> None:
    """Run the selected parts, print the results and update the page."""
    given, parts = arguments(sys.argv[1:])
    if given.again:
        _write(msgspec.json.decode(given.figures.read_bytes(), type=Comparison), parts, given.page)
        return
    run_optimized()
    peers.clean_up_on_sigterm()
    command, machine = command_of(sys.argv[1:]), blocks.machine()
    print(f"{', '.join(parts)}: on {machine}; nodes and workers run the same Python", flush=True)
    if beside_peers := [part for part in parts if part not in ALONE]:
        with _clocked(" and ".join(beside_peers)):
            _write(_compare(Comparison(command, machine), parts, given), parts, given.page)
    for part in (part for part in parts if part in ALONE):
        with _clocked(part):
            if text := ALONE[part](given, command, machine):
                blocks.write(given.page, part, text)
                print(text)
    print(f"See {given.page}.")


def arguments(words: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return the options and the parts to run, exiting immediately if they are invalid."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--only", type=_parts, default=PARTS, metavar="PART,...")
    parser.add_argument("--skip", type=_parts, default=(), metavar="PART,...")
    parser.add_argument("--steady-rounds", type=count, default=5, help="rounds of steady load")
    parser.add_argument(
        "--steady-seconds", type=count, default=10, help="duration per broker, rate and round"
    )
    parser.add_argument("--rounds", type=count, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each workload")
    parser.add_argument("--messages", type=count, default=1500, help="scale of each workload")
    parser.add_argument("--tasks", type=count, default=1000, help="Celery tasks per round")
    parser.add_argument(
        "--clients", type=count, default=crowd_report.CLIENTS, help="clients that reconnect"
    )
    parser.add_argument(
        "--minutes", type=count, default=memory.MINUTES, help="duration of the memory test"
    )
    parser.add_argument("--beside", action="append", default=[], metavar="NAME=URL")
    parser.add_argument("--again", action="store_true", help="re-render the last results")
    parser.add_argument("--figures", type=Path, default=Path("build/comparison.json"))
    parser.add_argument(
        "--page", type=Path, default=blocks.PAGE, help="page to write instead of the docs"
    )
    given = parser.parse_args(words)
    if not all("=" in beside for beside in given.beside):
        parser.error("--beside: expected NAME=URL")
    if given.again and not given.figures.exists():
        parser.error(f"--again: there are no figures in {given.figures}")
    parts = [part for part in PARTS if part in given.only and part not in given.skip]
    if not parts:
        parser.error("--only and --skip leave no part to measure")
    try:
        for part in parts:
            blocks.around(given.page, part)
    except (blocks.NoBlock, OSError) as error:
        parser.error(f"--page: {error}")
    return given, parts


def _parts(text: str) -> list[str]:
    named = text.lower().replace("_", "-").replace(",", " ").split()
    if unknown := [name for name in named if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(PARTS)}")
    return named


def command_of(words: list[str]) -> str:
    """Return the command that reproduces a measurement, without options that do not affect it."""
    parser = argparse.ArgumentParser()
    for option in ("--only", "--skip", "--figures", "--page"):
        parser.add_argument(option)
    _, others = parser.parse_known_args(words)
    return f"{PROGRAM} {shlex.join(others)}" if others else "make bench-report"


@contextmanager
def _clocked(what: str) -> Iterator[None]:
    began = time.monotonic()
    print(f"\n--- {what} ---", flush=True)
    yield
    print(f"--- {what} took {time.monotonic() - began:.0f} s ---", flush=True)


def _slow_disk(given: argparse.Namespace, command: str, machine: str) -> str:
    if not slow_disk.can_run():
        print("Skipping the slow disk: it needs a C compiler.")
        return ""
    return slow_disk.block(slow_disk.measure(), command, machine)


def _crowd(given: argparse.Namespace, command: str, machine: str) -> str:
    storms = [crowd.measure(given.clients, tls) for tls in (False, True)]
    return crowd_report.block(storms, command, machine)


def _memory(given: argparse.Namespace, command: str, machine: str) -> str:
    return memory.block(memory.measure(given.minutes), command, machine)


ALONE = {"slow-disk": _slow_disk, "crowd": _crowd, "memory": _memory}
"""Parts that need no other broker. Each returns its block, or "" to leave it unchanged."""
PARTS = (page.STEADY_BLOCK, page.BLOCK, page.CURVES_BLOCK, *ALONE)


def _compare(seen: Comparison, parts: list[str], given: argparse.Namespace) -> Comparison:
    with tempfile.TemporaryDirectory(prefix="raftmq-comparison-") as name:
        beside = dict(each.split("=", 1) for each in given.beside)
        with peers.running(Path(name), beside, given.seconds, given.messages) as brokers:
            given.figures.parent.mkdir(parents=True, exist_ok=True)
            for _ in _measure(seen, parts, brokers, given, Path(name)):
                # Save after each round, so that a later failure does not lose the results.
                given.figures.write_bytes(msgspec.json.encode(seen))
    return seen


def _write(seen: Comparison, parts: list[str], to: Path) -> None:
    if page.STEADY_BLOCK in parts and seen.steady.rounds:
        page.write_steady(seen, to)
        print(f"\n{production_report.summary(seen.steady)}")
    if page.CURVES_BLOCK in parts and seen.curves:
        page.write_curves(seen, to)
    if page.BLOCK in parts and seen.rows:
        page.write(seen, to)
        print("\n" + page.table(seen, ratios=False))
        print("\nPerformance relative to the first broker:\n" + page.table(seen, ratios=True))
    if seen.others:
        print(f"\nOther programs used {statistics.median(seen.others):.1f} cores.")
    if seen.steady.rounds or seen.rows:
        print("\nGoals:\n" + goals.table(seen))


def _measure(
    seen: Comparison, parts: list[str], brokers: list[Peer], given: argparse.Namespace, folder: Path
) -> Iterator[None]:
    """Record the measurements in `seen`, yielding after each round."""
    if page.STEADY_BLOCK in parts:  # first, while no broker has a backlog to clean up
        seen.steady.seconds = given.steady_seconds
        yield from production_load.measure(seen.steady, brokers, folder, RATES, given.steady_rounds)
    if page.BLOCK in parts:
        yield from _rounds(seen, brokers, given.rounds)
        yield from _celery(seen, brokers, given.rounds, given.tasks, folder)
    elif page.CURVES_BLOCK in parts:
        _idle(seen, brokers)
    if page.CURVES_BLOCK in parts:
        yield from _curves(seen, brokers)


def _rounds(seen: Comparison, brokers: list[Peer], rounds: int) -> Iterator[None]:
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", flush=True)
        for workload in WORKLOADS.values():
            for broker in brokers:
                measured = workload(broker.target)
                _note(seen, measured.workload, broker, measured.rate)
        for broker in brokers:
            for seconds in _lock(broker):
                _note(seen, LOCK, broker, 1e3 * seconds)
        time.sleep(SETTLE_S)
        for broker, share in zip(brokers, _idle(seen, brokers), strict=True):
            if broker.target.pids:
                _note(seen, "idle CPU, % of a core", broker, 100 * share)
        yield


def _note(seen: Comparison, row: str, broker: Peer, figure: float) -> None:
    seen.rows.setdefault(row, {}).setdefault(broker.name, []).append(figure)
    print(f"  {row}: {broker.name} {figure:,.1f}", flush=True)


def _idle(seen: Comparison, brokers: list[Peer]) -> list[float]:
    """Return each broker's idle CPU usage in cores, and record that of other programs."""

    def spent() -> list[float]:
        return [sum(map(process_cpu_s, broker.target.pids)) for broker in brokers]

    before, machine = spent(), machine_cpu_s()
    time.sleep(IDLE_S)
    used = [now - then for now, then in zip(spent(), before, strict=True)]
    seen.others.append((machine_cpu_s() - machine - sum(used)) / IDLE_S)
    return [cpu_s / IDLE_S for cpu_s in used]


def _lock(broker: Peer) -> Iterator[float]:
    """Yield the median seconds to acquire and release a lock, if the broker has locks."""
    with ExitStack() as stack:
        if broker.target.url.startswith("raftmq"):
            pair = raftmq_pair(stack.enter_context(Client(broker.target.url)), "pair")
        elif broker.target.url.startswith("redis"):
            pair = redis_pair(stack.enter_context(redis_client(broker.target.url)))
        else:
            return
        broker.target.warm_up(pair)
        yield statistics.median(timed(pair) for _ in range(200))


def _celery(
    seen: Comparison, brokers: list[Peer], rounds: int, tasks: int, folder: Path
) -> Iterator[None]:
    shutil.copy(APPLICATION, folder)
    with ExitStack() as stack:
        workers = {}
        for broker in brokers:
            if broker.results:
                app = application(broker.target.url, broker.results)
                started = worker(app, folder, ROOT, "solo", late=False)
                workers[broker.name] = broker, stack.enter_context(started)
        for number in range(rounds + 1):
            for broker, version in workers.values():
                version.figures.clear()
                version.take(tasks if number else 50, 50)
                for what, (figure,) in version.figures.items() if number else ():
                    _note(seen, f"Celery: {what}", broker, figure)
            yield


def _curves(seen: Comparison, brokers: list[Peer]) -> Iterator[None]:
    for name, curve in CURVES.items():
        for broker in brokers:
            if broker.target.pids or name == LATENCY:
                figures = seen.curves.setdefault(name, {}).setdefault(broker.name, {})
                for size, figure in curve(replace(broker.target, messages=10_000)):
                    figures.setdefault(size, []).append(figure)
                    print(f"  {name}: {broker.name} {size:,} {figure:,.2f}", flush=True)
        yield


if __name__ == "__main__":
    main()
