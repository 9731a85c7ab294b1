"""Measures the cost and benefit of the background write thread.

`python -m benchmarks.write_thread` alternates between two clusters with equally slowed disks. One
writes in the event loop and the other in a thread. Simulating slow disks requires a C compiler.
"""

import argparse
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benchmarks.optimized_python import run_optimized
from benchmarks.quiet_cluster import quietly_running
from broker.client import Client
from tests.end_to_end.storage.stalls import slow_down, stalling_cluster

THREAD_US = {"loop": "1000000000", "thread": "0"}
SLOWER_MS = (0, 1, 2, 5, 20)
CLIENTS = 8
TURNS = 7
TURN_S = 0.2


def publish(client: Client, queue: str) -> float:
    """Publish sequentially for `TURN_S` and return the confirms per second."""
    count, began = 0, time.monotonic()
    while (taken_s := time.monotonic() - began) < TURN_S:
        client.publish(bytes(1024), routing_key=queue)
        count += 1
    return count / taken_s


def main() -> None:
    """Run the benchmark and print the results."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    run_optimized()
    queues = [f"queue{number}" for number in range(CLIENTS)]
    with ExitStack() as stack:
        threads, nodes, clients = stack.enter_context(ThreadPoolExecutor(CLIENTS)), [], {}
        for name, thread_us in THREAD_US.items():
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-")))
            cluster = stalling_cluster(folder, RAFTMQ_WRITE_THREAD_US=thread_us)
            stack.enter_context(quietly_running(cluster))
            with Client(cluster.url) as client:
                for queue in queues:
                    client.declare_queue(queue)
            urls = [cluster.url_of(cluster.leader_of_queue(queue)) for queue in queues]
            clients[name] = [stack.enter_context(Client(url)) for url in urls]
            nodes += cluster.nodes

        def ratio(count: int) -> float:
            rate = {n: sum(threads.map(publish, clients[n][:count], queues)) for n in THREAD_US}
            return rate["thread"] / rate["loop"]

        lines = [f"throughput with the thread, relative to the loop; 1 and {CLIENTS} clients"]
        for ms in SLOWER_MS:
            for node in nodes:
                slow_down(node, ms)
            ratios = [statistics.median(map(ratio, [count] * TURNS)) for count in (1, CLIENTS)]
            lines.append(f"fsync slower by {ms:2} ms {ratios[0]:6.2f} {ratios[1]:6.2f}")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
