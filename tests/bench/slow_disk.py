"""`make bench-slow-disk`: confirmed publishes while one disk of three takes 300 ms for a sync.

    all disks are quick --> one is slow: the first 5 s --> the next 10 s

Each queue has a client of its own, which begins at the node that leads the queue. Needs a C
compiler, for the slow disk.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from broker.client import Client
from tests.bench.optimized_python import run_optimized
from tests.end_to_end.stalls import slow_down, stalling_cluster

SYNC_MS = 300
PACE_S = 0.02


def publish(seconds: float, client: Client, queue: str) -> list[float]:
    """How many ms each publish took."""
    taken, ends = [], time.monotonic() + seconds
    while (began := time.monotonic()) < ends:
        client.publish(bytes(1024), routing_key=queue)
        taken.append(1000 * (time.monotonic() - began))
        time.sleep(PACE_S)
    return taken


def main() -> None:
    """Measure and print."""
    run_optimized()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-slow-")))
        cluster = stack.enter_context(stalling_cluster(folder))
        cluster.wait_ready()
        queues, threads = (
            [f"queue{n}" for n in range(6)],
            stack.enter_context(ThreadPoolExecutor(6)),
        )
        with Client(cluster.url) as client:
            for queue in queues:
                client.declare_queue(queue)
        leaders = [cluster.leader_of_queue(queue) for queue in queues]
        clients = [stack.enter_context(Client(cluster.url_of(node))) for node in leaders]
        phases = [list(threads.map(partial(publish, 10.0), clients, queues))]
        slow_down(leaders[0], SYNC_MS)
        phases += [list(threads.map(partial(publish, s), clients, queues)) for s in (5.0, 10.0)]
        slow_down(leaders[0], 0)
    print(f"{leaders[0].id} is slow. ms of a publish: median before, longest at first, median then")
    for queue, node, before, first, then in zip(queues, leaders, *phases, strict=True):
        quick, later = statistics.median(before), statistics.median(then)
        figures = f"{quick:8.1f} {max(first):8.0f} {later:8.1f} {later / quick:6.1f} x"
        print(f"{queue} at {node.id} {figures}")


if __name__ == "__main__":
    main()
