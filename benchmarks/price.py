"""Measures the latency of a confirmed publish and its CPU cost on the client and each node.

python -m benchmarks.price [--rounds 5] [--calls 1500]

Most of the cost is per loop iteration and thread wakeup, so batching removes most of it.
"""

import argparse
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from kombu import Producer

from benchmarks.meter import process_cpu_s
from benchmarks.workloads import BATCH, Target, body, new_queue
from tests.support.cluster import Cluster

SETTLE_S = 12.0
"""Time for the client to move to the node that leads the queue's shard."""


def main() -> None:
    """Run the benchmark and print the medians over all rounds."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.price", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=1500, help="calls per round")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-price-") as name, ExitStack() as stack:
        cluster = Cluster(Path(name), shards=8)
        stack.callback(lambda: [cluster.terminate(node) for node in cluster.running])
        cluster.start()
        cluster.wait_ready()
        target = Target(cluster.url, [], 1, 1)
        with new_queue(target) as queue, target.connect() as connection:
            producer = Producer(connection.channel(), queue.exchange, queue.name)
            _publish(producer, given.calls)
            time.sleep(SETTLE_S)
            leader = cluster.leader_of_queue(queue.name)
            followers = [node for node in cluster.nodes if node is not leader]
            pids = [os.getpid(), *(node.process.pid for node in (leader, *followers))]
            one, many, taken = [], [], []
            for _ in range(given.rounds):
                before = [process_cpu_s(pid) for pid in pids]
                taken += _publish(producer, given.calls)
                between = [process_cpu_s(pid) for pid in pids]
                _publish_batches(producer, given.calls)
                after = [process_cpu_s(pid) for pid in pids]
                one.append(_spent(before, between, given.calls))
                many.append(_spent(between, after, given.calls))
    taken.sort()
    median, late = (1e3 * taken[int(share * len(taken))] for share in (0.5, 0.99))
    print(f"median {median:.2f} ms, p99 {late:.2f} ms")
    names = ("client", "leader", "busier follower", "other follower")
    print(f"CPU, µs{'alone':>20}{f'of {BATCH}':>10}")
    for row, name in enumerate(names):
        alone, together = (statistics.median(each[row] for each in kind) for kind in (one, many))
        print(f"{name:<17}{alone:>10.0f}{together:>10.0f}")


def _publish(producer: Producer, calls: int) -> list[float]:
    message, taken = body(n=1), []
    for _ in range(calls):
        began = time.perf_counter()
        producer.publish(message)
        taken.append(time.perf_counter() - began)
    return taken


def _publish_batches(producer: Producer, calls: int) -> None:
    message = body(n=1)
    for _ in range(calls // BATCH):
        with producer.batch(max_size=BATCH):
            for _ in range(BATCH):
                producer.publish(message)


def _spent(before: list[float], after: list[float], calls: int) -> list[float]:
    """Return the CPU µs per message of the client, the leader and the followers, busiest first."""
    client, leader, *followers = [1e6 * (b - a) / calls for a, b in zip(before, after, strict=True)]
    return [client, leader, *sorted(followers, reverse=True)]


if __name__ == "__main__":
    main()
