"""Shows why three nodes wake up under steady load, and what each cause costs per task.

    python -m benchmarks.wakeups --rate 20 --seconds 15

The load is that of `production_load.py`. The CPU time is that of the event loop's callbacks, so
it includes background work, but not the kernel's cost of waking a process.
"""

import argparse
import json
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from benchmarks import blocks, peers
from benchmarks.optimized_python import run_optimized
from benchmarks.production_load import LATE_S, arrivals, count, deployed
from benchmarks.quiet_cluster import pids_of
from benchmarks.traced_node import FILE, TICK
from benchmarks.workloads import Target
from tests.support.cluster import Cluster, ClusterNode

WRITES = {"Publish", "PutResult", "Forward"}
RELAYED = WRITES | {"SettleMessages", "ReplyRecord", "ConfirmRecord", "Relay"}


class TracedCluster(Cluster):
    """Cluster whose nodes record their wakeups."""

    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        return ["benchmarks.traced_node" if word == "broker.cli" else word for word in words]


def work_of(inputs: set[str], fsyncs: int) -> str:
    """Return the main work of a wakeup, given the names of the messages that it handled."""
    if TICK in inputs:
        return "Ticks, including the followers' applying"
    if fsyncs and inputs & WRITES:
        return "Leaders write the task and the result"
    if fsyncs and "AppendRequest" in inputs:
        return "Followers write the task and the result"
    if "AppendReply" in inputs:
        return "Leaders apply entries and respond"
    if inputs & RELAYED:
        return "Acknowledgements, and forwarding to and from leaders"
    return "Heartbeats and the rest"


def trace(rate: int, seconds: int, folder: Path) -> dict[str, list[tuple[float, int]]]:
    """Run the load, and return the CPU seconds and fsyncs of the wakeups by their work."""
    cluster = TracedCluster(folder / "cluster", 3, shards=peers.SHARDS)
    try:
        cluster.start()
        cluster.wait_ready()
        broker = peers.Peer("RaftMQ", Target(cluster.url, pids_of(cluster), 0, 0), cluster.url)
        with deployed([broker], folder) as (deployment,):
            began = time.time()
            deployment.send(arrivals(rate, seconds, 0))
            deployment.finish(seconds + LATE_S)
            ended = time.time()
    finally:
        for node in cluster.running:
            cluster.terminate(node)
    by_work = defaultdict(list)
    for node in cluster.nodes:
        for at, cpu_s, fsyncs, inputs in json.loads((node.directory / FILE).read_text()):
            if began <= at <= ended:
                by_work[work_of(set(inputs), fsyncs)].append((cpu_s, fsyncs))
    return by_work


def main() -> None:
    """Run the trace and print its table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.wakeups", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rate", type=count, default=20, help="tasks per second")
    parser.add_argument("--seconds", type=count, default=15)
    given = parser.parse_args()
    run_optimized()
    peers.clean_up_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="raftmq-wakeups-") as name:
        by_work = trace(given.rate, given.seconds, Path(name))
    tasks = given.rate * given.seconds
    rows = [(sum(s for s, _ in each), work, each) for work, each in by_work.items()]
    total_s = sum(cpu_s for cpu_s, *_ in rows)
    print(f"On {blocks.machine()}: {1000 * total_s / tasks:.1f} ms of CPU time per task.\n")
    print("| Work | Wakeups per task | fsyncs per task | Share of CPU time |\n|---|---|---|---|")
    for cpu_s, work, each in sorted(rows, reverse=True):
        fsyncs = sum(number for _, number in each) / tasks
        print(f"| {work} | {len(each) / tasks:.1f} | {fsyncs:.1f} | {cpu_s / total_s:.0%} |")


if __name__ == "__main__":
    main()
