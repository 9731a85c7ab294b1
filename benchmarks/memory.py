"""`make bench-memory`: shows whether the memory of three nodes levels off under steady load.

    python -m benchmarks.memory                  print a line per minute and a final table
    python -m benchmarks.memory --minutes 60     run for a longer time
    python -m benchmarks.memory --folder DIR     keep the nodes' logs and readings in DIR

The nodes have small caches and short retention periods, so they reach their limits within minutes.
The `solo` worker acknowledges late, without `safe_defaults`.

Each reading separates the log entry cache, Python objects, free memory retained by the C library,
and mapped file pages. To find the code that allocates objects, set PYTHONTRACEMALLOC=1 and compare
two `traces-N` files in a node's directory.
"""

import argparse
import contextlib
import signal
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks import blocks, probed_node, small_node
from benchmarks.meter import process_cpu_s
from benchmarks.optimized_python import check_same_python, run_optimized
from benchmarks.probed_node import Reading
from benchmarks.quiet_cluster import pids_of, quietly_running
from benchmarks.steady_load import DESCRIBED, STEPS_PER_S, TASKS, steady_load
from broker.client import Client
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, ClusterNode, eventually

MINUTES = 10
ROWS = 5
"""Number of table rows after the initial reading."""
ANSWER_S = 60.0
SMALL_LIMITS = {"RAFTMQ_CACHE_BYTES_MAX": str(1 << 20), "RAFTMQ_REPLAY_COMMANDS_MAX": "5000"}


@dataclass(frozen=True, slots=True)
class MemoryRun:
    """Memory usage over the course of a run."""

    readings: list[list[Reading]]  #: one per node, at the start and after each minute
    tasks: int
    cores: float  #: mean CPU usage of all nodes together


class ProbedCluster(Cluster):
    """Cluster whose nodes report their memory usage on request."""

    module = probed_node.__name__

    def __init__(self, directory: Path, nodes: int = 3, *, shards: int) -> None:
        """Enable security, because a TLS connection uses many times more memory."""
        self._trust = Authority(directory / "ca").issue("nodes", "127.0.0.1")
        super().__init__(directory, nodes, shards=shards, settings=secured_by(self._trust))

    @property
    def url(self) -> str:
        return self._url(",".join(node.address for node in self.nodes))

    def url_of(self, node: ClusterNode | str) -> str:
        return self._url(self.node(node).address)

    def _url(self, addresses: str) -> str:
        return f"raftmqs://admin:{PASSWORD}@{addresses}//?ca={self._trust.ca}"

    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        return [self.module if word == "broker.cli" else word for word in words]

    def reading(self, node: ClusterNode) -> Reading:
        """Return the node's current memory usage."""
        return msgspec.json.decode(self._ask(node, signal.SIGUSR1), type=Reading)

    def garbage(self, node: ClusterNode) -> dict[str, int]:
        """See `probed_node.garbage`."""
        return msgspec.json.decode(self._ask(node, signal.SIGUSR2), type=dict[str, int])

    def _ask(self, node: ClusterNode, number: signal.Signals) -> bytes:
        file = node.directory / probed_node.FILE
        file.touch()
        before = file.stat().st_size
        assert node.process is not None and node.running, f"{node.id} ended:\n{node.log()[-3000:]}"
        node.process.send_signal(number)
        return eventually(lambda: file.read_bytes()[before:], ANSWER_S, f"an answer of {node.id}")


def measure(minutes: int, folder: Path | None = None, nodes: int = 3) -> MemoryRun:
    """Run a cluster under steady load in `folder`, or in a temporary directory if None."""
    with contextlib.ExitStack() as stack:
        if folder is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-memory-")))
        cluster = ProbedCluster(folder, nodes, shards=8)
        cluster.module = small_node.__name__
        cluster.settings.update(SMALL_LIMITS)
        stack.enter_context(quietly_running(cluster))
        with Client(cluster.url) as admin:
            admin.tasks.keep(keep_ms=small_node.RETENTION_MS)
        pids = pids_of(cluster)
        check_same_python(pids)
        load = stack.enter_context(steady_load(cluster, folder))
        readings = [[cluster.reading(node) for node in cluster.nodes]]
        began, cpu_s = time.monotonic(), sum(map(process_cpu_s, pids))
        for minute in range(1, minutes + 1):
            while time.monotonic() < began + 60 * minute:
                # A burst to make up for a delay would raise the peak, and look like a leak.
                due = time.monotonic() + 1 / STEPS_PER_S
                load.step()
                time.sleep(max(0.0, due - time.monotonic()))
            readings.append([cluster.reading(node) for node in cluster.nodes])
            own = "; ".join(
                f"{each.anonymous:.1f} MiB ({each.cached:.1f} log cache), {each.blocks:,} objects"
                for each in readings[-1]
            )
            print(f"  minute {minute} of {minutes}: {own}", flush=True)
        cores = (sum(map(process_cpu_s, pids)) - cpu_s) / (time.monotonic() - began)
        return MemoryRun(readings, load.steps * TASKS, cores)


def block(course: MemoryRun, command: str, machine: str) -> str:
    """Return the block for the benchmarks page, which follows the node that ends up largest."""
    sizes = max(zip(*course.readings, strict=True), key=lambda node: node[-1].anonymous)
    minutes = len(sizes) - 1
    first, middle, last = (sizes[minute].anonymous for minute in (0, minutes // 2, minutes))
    return (
        f"{blocks.measured_with(command, machine)} The largest node's private memory was "
        f"{first:.1f} MiB at the start, {middle:.1f} MiB after {minutes // 2} minutes and "
        f"{last:.1f} MiB after {minutes}."
    )


def report(course: MemoryRun, command: str, machine: str) -> str:
    """Return the method and results as Markdown."""
    readings, minutes = course.readings, len(course.readings) - 1
    most = max(range(len(readings[-1])), key=lambda node: readings[-1][node].anonymous)
    lines = [["Minute", "Private memory", "Mapped files"]]
    for minute in sorted({minutes * row // ROWS for row in range(ROWS + 1)}):
        seen = readings[minute][most]
        sizes = seen.anonymous, seen.mapped
        lines.append([str(minute), *(f"{size:.1f}" for size in sizes)])
    pairs = list(zip(readings[minutes // 2], readings[-1], strict=True))
    grown = ", ".join(f"{last.anonymous - first.anonymous:+.1f}" for first, last in pairs)
    return (
        f"{blocks.measured_with(command, machine)} {DESCRIBED} The cluster with TLS and passwords "
        f"handled {course.tasks:,} tasks using {course.cores:.0%} of a core. The table shows the "
        "largest node, in MiB.\n\n"
        f"{blocks.markdown(lines)}\n\n"
        f"From minute {minutes // 2} to {minutes}, the nodes' private memory changed by {grown} "
        "MiB."
    )


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--minutes", type=int, default=MINUTES)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    parser.add_argument("--folder", type=Path, help="new directory for the nodes")
    given = parser.parse_args()
    if given.minutes < 1:
        parser.error(f"--minutes is {given.minutes}; it must be 1 or more")
    if given.folder and given.folder.exists():
        parser.error(f"--folder {given.folder} exists; name a new one")
    run_optimized()
    course = measure(given.minutes, given.folder and given.folder.absolute(), given.nodes)
    command = "make bench-memory"
    if (given.minutes, given.nodes) != (MINUTES, 3):
        command = f"{parser.prog} --minutes {given.minutes} --nodes {given.nodes}"
    print(report(course, command, blocks.machine()))


if __name__ == "__main__":
    main()
