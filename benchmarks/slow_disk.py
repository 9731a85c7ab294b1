"""`make bench-slow-disk`: measures publish latency while one of three disks takes 300 ms per fsync.

    all disks are fast --> one is slow: the first 5 s --> the next 10 s

Each queue has its own client, initially connected to the queue's leader. One more client stays on
the slow node and publishes to a queue that another node leads. Simulating the slow disk requires a
C compiler.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import blocks, plots
from benchmarks.optimized_python import check_same_python, run_optimized
from benchmarks.quiet_cluster import pids_of, quietly_running
from broker.client import Client
from tests.end_to_end.storage.stalls import c_compiler, slow_down, stalling_cluster
from tests.support.cluster import ClusterNode, eventually

SYNC_MS = 300
PACE_S = 0.02
QUEUES = 6
HEALTHY_S, FIRST_S, LATER_S = 10.0, 5.0, 10.0
WAIT_S = 30.0


class Times(NamedTuple):
    """Call latencies in ms, for each phase."""

    healthy: list[float]
    first: list[float]
    later: list[float]

    @property
    def ratio(self) -> float:
        return statistics.median(self.later) / statistics.median(self.healthy)


@dataclass(frozen=True, slots=True)
class SlowDisk:
    """Results of one slow-disk run."""

    led_there: list[Times]  #: for each queue that the slow node led initially
    led_elsewhere: list[Times]
    through: Times  #: for the client that stays on the slow node
    health: Times


def can_run() -> bool:
    """Return whether a C compiler is available."""
    return c_compiler() is not None


def measure() -> SlowDisk:
    """Start a cluster, and slow down the disk of the node that leads the first queue."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-slow-")))
        cluster = stack.enter_context(quietly_running(stalling_cluster(folder)))
        check_same_python(pids_of(cluster))
        queues = [f"queue{number}" for number in range(QUEUES)]
        with Client(cluster.url) as client:
            for queue in queues:
                client.declare_queue(queue)

        def spread() -> list[ClusterNode]:
            found = [cluster.leader_of_queue(queue) for queue in queues]
            return found if len(set(found)) > 1 else []

        leaders = eventually(spread, WAIT_S, "queues at several nodes")
        slow = leaders[0]
        *clients, staying = (
            stack.enter_context(Client(cluster.url_of(node), timeout=WAIT_S))
            for node in (*leaders, slow)
        )
        # A client does not switch nodes while its exclusive queue has a message.
        staying.publish(b"stay", routing_key=staying.declare_queue(exclusive=True).name)
        far = next(queue for queue, node in zip(queues, leaders, strict=True) if node is not slow)
        calls = [partial(_publish, *each) for each in zip(clients, queues, strict=True)]
        calls += [partial(_publish_through, staying, far, slow), partial(_ask_health, slow)]
        threads = stack.enter_context(ThreadPoolExecutor(len(calls)))
        phases = [list(threads.map(partial(_repeat, HEALTHY_S), calls))]
        slow_down(slow, SYNC_MS)
        stack.callback(slow_down, slow, 0)
        phases += [list(threads.map(partial(_repeat, s), calls)) for s in (FIRST_S, LATER_S)]
    *each, through, health = (Times(*times) for times in zip(*phases, strict=True))
    there = [times for times, node in zip(each, leaders, strict=True) if node is slow]
    elsewhere = [times for times, node in zip(each, leaders, strict=True) if node is not slow]
    return SlowDisk(there, elsewhere, through, health)


def _repeat(seconds: float, call: Callable[[], None]) -> list[float]:
    taken, ends = [], time.monotonic() + seconds
    while (began := time.monotonic()) < ends:
        call()
        taken.append(1000 * (time.monotonic() - began))
        time.sleep(PACE_S)
    return taken


def _publish(client: Client, queue: str) -> None:
    client.publish(bytes(1024), routing_key=queue)


def _publish_through(client: Client, queue: str, node: ClusterNode) -> None:
    _publish(client, queue)
    assert client.node == node.id, f"the client has moved from {node.id} to {client.node}"


def _ask_health(node: ClusterNode) -> None:
    status, body = node.http("/health", WAIT_S)
    assert status == 200, f"/health of {node.id}: {status} {body!r}"


def block(seen: SlowDisk, command: str, machine: str) -> str:
    """Return the block for the benchmarks page."""
    return (
        f"{blocks.measured_with(command, machine)} One of three disks starts to take {SYNC_MS} ms "
        "more per fsync. Each row shows the worst queue.\n\n"
        f"{blocks.markdown(_queue_lines(seen))}"
    )


def _queue_lines(seen: SlowDisk) -> list[list[str]]:
    return [
        [
            "Latency in ms (median, maximum)",
            "Healthy",
            f"First {FIRST_S:g} s",
            f"Next {LATER_S:g} s",
        ],
        _line("Publish to a queue that the slow node led", seen.led_there),
        _line("Publish to another queue", seen.led_elsewhere),
    ]


def report(seen: SlowDisk, command: str, machine: str) -> str:
    """Return the method and all results as Markdown."""
    lines = [
        *_queue_lines(seen),
        _line("Publish to another queue through the slow node", [seen.through]),
        _line("`/health` on the slow node", [seen.health]),
    ]
    worst = max(times.ratio for times in (*seen.led_there, *seen.led_elsewhere))
    return (
        f"{blocks.measured_with(command, machine)} Each of {QUEUES} queues has a publisher that "
        f"connects to its leader and waits {1000 * PACE_S:g} ms between messages. After "
        f"{HEALTHY_S:g} s, {SYNC_MS} ms is added to every fsync on one of the three nodes. Each "
        "row shows the worst queue.\n\n"
        f"{blocks.markdown(lines)}\n\n"
        f"After {FIRST_S:g} s, each queue's median latency was at most {worst:.2f} times its "
        "healthy value."
    )


def _line(what: str, several: Sequence[Times]) -> list[str]:
    """Format a row for the worst queue, since fast queues would dominate pooled samples."""
    return [what] + [
        f"{plots.number(max(map(statistics.median, phase)))}, {plots.number(max(map(max, phase)))}"
        for phase in zip(*several, strict=True)
    ]


def main() -> None:
    """Run the benchmark and print the results."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    if not can_run():
        raise SystemExit("the slow disk needs a C compiler: install cc or gcc")
    run_optimized()
    print(report(measure(), "make bench-slow-disk", blocks.machine()))


if __name__ == "__main__":
    main()
