"""Measures how many Celery tasks with results a node's core can carry.

    python -m benchmarks.capacity                        saturates one node
    python -m benchmarks.capacity --nodes 3,6,9 --queues 1,32 --rate 500 --seconds 10

Each line reports one cluster with default settings. "Per core" is the number of tasks per CPU
second of the busiest node, so it does not depend on other programs as much as the rate does.
"""

import argparse
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from benchmarks.celery_load import CeleryLoad
from benchmarks.light_client import LightClients, LoadError
from benchmarks.meter import process_cpu_s, resident_mb
from benchmarks.quiet_cluster import pids_of, quietly_running
from broker import protocol as p
from broker.wire.placement import zoned_placement
from tests.support.cluster import Cluster, eventually

DEFAULT_SHARDS = 8
REPLICAS = 3
INTERVAL_S = 5.0


@dataclass(frozen=True, slots=True)
class Capacity:
    """The measurements of one run."""

    tasks: int
    seconds: float
    slowest_rate: float  #: tasks per second in the slowest interval
    longest_s: float  #: the longest time from a publish to its task's acknowledgement
    node_us: list[float]  #: CPU time per task of each node, highest first
    generator_us: float
    connections: int
    resident_mb: float  #: of the largest node

    def describe(self) -> str:
        nodes = " ".join(f"{us:.0f}" for us in self.node_us)
        return (
            f"{self.tasks:,} tasks over {self.connections} connections at "
            f"{self.tasks / self.seconds:,.0f}/s (slowest {INTERVAL_S:.0f} s: "
            f"{self.slowest_rate:,.0f}/s, slowest task: {self.longest_s * 1e3:.0f} ms); "
            f"per core: {1e6 / self.node_us[0]:,.0f}/s; CPU µs per task: nodes {nodes}, "
            f"generator {self.generator_us:.0f}; {self.resident_mb:.0f} MiB"
        )


def declare_queues(cluster: Cluster, clients: LightClients, count: int) -> dict[str, str]:
    """Declare the queues, and return the address of each one's leader."""
    names = ["celery", *(f"queue{number}" for number in range(1, count))]
    admin = clients.connect(cluster.nodes[0].address)
    clients.wait_idle()
    for name in names:
        clients.call(admin, p.DeclareQueue(admin.seq, name, False, True, False, False, None))
    clients.disconnect(admin)  # it would not answer heartbeats while the leaders are looked up
    return {name: cluster.leader_of_queue(name).address for name in names}


def measure(
    cluster: Cluster, *, queues: int, producers: int, workers: int, rate: float, seconds: float
) -> Capacity:
    """Load a running cluster, and verify that it completed every task."""
    with closing(LightClients()) as clients:
        homes = declare_queues(cluster, clients, queues)
        addresses, pids = [node.address for node in cluster.nodes], pids_of(cluster)
        load = CeleryLoad(clients, homes, addresses, producers=producers, workers=workers)
        load.run(min(1.0, seconds / 10), rate)  # warm-up
        first, rates = load.completed, []
        before, generator = [process_cpu_s(pid) for pid in pids], time.process_time()
        intervals, start = max(1, round(seconds / INTERVAL_S)), time.monotonic()
        for _ in range(intervals):
            completed = load.completed
            load.run(seconds / intervals, rate)
            rates.append((load.completed - completed) * intervals / seconds)
        tasks, elapsed = load.completed - first, time.monotonic() - start
        used = [process_cpu_s(pid) - cpu_s for pid, cpu_s in zip(pids, before, strict=True)]
        generator = time.process_time() - generator
        load.verify()
        for name in homes:
            queue = cluster.queue(name)
            if queue.ready or queue.checked_out:
                raise LoadError(f"queue {name} is not empty: {queue}")
        return Capacity(
            tasks=tasks,
            seconds=elapsed,
            slowest_rate=min(rates),
            longest_s=load.longest_s,
            node_us=sorted((cpu_s * 1e6 / tasks for cpu_s in used), reverse=True),
            generator_us=generator * 1e6 / tasks,
            connections=len(clients.connections),
            resident_mb=max(map(resident_mb, pids)),
        )


def wait_balanced(cluster: Cluster) -> None:
    """Wait until each shard has its final replicas and leader, because the load does not retry."""
    zones = tuple(sorted((node.id, cluster.zone_of(node)) for node in cluster.nodes))
    placed = zoned_placement(zones, REPLICAS, cluster.shards)

    def is_balanced() -> bool:
        views = [(node.id, view) for node in cluster.nodes for view in cluster.status(node).shards]
        leaders = {view.shard: node for node, view in views if view.in_service}
        return all(
            leaders.get(shard) == nodes[0]
            and {node for node, view in views if view.shard == shard} == set(nodes)
            for shard, nodes in enumerate(placed)
        )

    eventually(is_balanced, 60.0, "the final placement")


def _numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--nodes", type=_numbers, default=[1], help="cluster sizes")
    parser.add_argument("--queues", type=_numbers, default=[1], help="numbers of queues")
    parser.add_argument("--shards", type=int, default=DEFAULT_SHARDS)
    parser.add_argument("--zones", type=int, default=0)
    parser.add_argument("--producers", type=int, default=192)
    parser.add_argument("--workers", type=int, default=64, help="each has 4 pool processes")
    parser.add_argument("--rate", type=float, default=0.0, help="tasks per second; 0: saturate")
    parser.add_argument("--seconds", type=float, default=90.0)
    options = parser.parse_args()
    if max(options.queues) > min(options.producers, options.workers):
        parser.error("each queue needs a producer and a worker")
    for nodes in options.nodes:
        for queues in options.queues:
            with tempfile.TemporaryDirectory(prefix="raftmq-capacity-") as directory:
                cluster = Cluster(
                    Path(directory), nodes, shards=options.shards, zones=options.zones
                )
                with quietly_running(cluster):
                    wait_balanced(cluster)
                    capacity = measure(
                        cluster,
                        queues=queues,
                        producers=options.producers,
                        workers=options.workers,
                        rate=options.rate,
                        seconds=options.seconds,
                    )
            print(f"nodes {nodes}, queues {queues}: {capacity.describe()}", flush=True)


if __name__ == "__main__":
    main()
