"""Compares the time and peak memory of a rebuild with those of an ordinary catch-up.

One of three nodes is down while Celery tasks are queued. It catches up, then loses its data
directory, and is finally rebuilt on request while it runs. Times include the start of the process.
"""

import argparse
import tempfile
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from benchmarks.celery_load import celery_payload
from benchmarks.depth import BATCH, UNCONFIRMED_MAX, memory
from benchmarks.light_client import LightClients
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.quiet_cluster import quietly_running
from broker import protocol as p
from broker.client import Client
from tests.end_to_end.cluster.members import is_settled, wait_settled
from tests.end_to_end.storage.rebuilds import request_rebuild, wait_rebuilt
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.lost_disk import empty

QUEUE = "backlog"
LIMIT_S = 900.0
SAMPLE_S = 0.02


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rebuild", description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    tasks = parser.parse_args().tasks
    run_optimized()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-rebuild-") as folder,
        quietly_running(Cluster(Path(folder), shards=8)) as cluster,
    ):
        _compare(cluster, tasks)


def _compare(cluster: Cluster, tasks: int) -> None:
    with Client(cluster.url) as client:
        client.declare_queue(QUEUE)
    wait_settled(cluster)
    eventually(lambda: is_settled(cluster), READY_S, "the preferred leaders")
    leader = cluster.leader_of_queue(QUEUE)
    node = next(each for each in reversed(cluster.nodes) if each is not leader)
    cluster.terminate(node)
    _fill(leader, tasks)
    usual = memory(cluster.running).anonymous
    print(f"{tasks:,} tasks, {describe_python()}; a node uses {usual:.0f} MiB of private memory")

    def recover(start: Callable[[ClusterNode], None], incarnation: int) -> None:
        start(node)
        wait_rebuilt(cluster, node, incarnation, LIMIT_S)
        cluster.wait_caught_up(LIMIT_S)
        assert cluster.queue(QUEUE).ready == tasks

    catch_up = _measure("catch-up", cluster, node, lambda: recover(cluster.restart, 0))
    cluster.kill(node)
    empty(node)
    wiped = _measure("empty disk", cluster, node, lambda: recover(cluster.restart, 1))
    requested = _measure("on request", cluster, node, lambda: recover(request_rebuild, 2))
    print(f"the rebuilds took {wiped / catch_up:.2f} and {requested / catch_up:.2f} times as long")


def _measure(title: str, cluster: Cluster, node: ClusterNode, work: Callable[[], None]) -> float:
    """Print the duration of `work` and the peaks of private memory, and return the seconds."""
    others = [each for each in cluster.nodes if each is not node]
    began, ended = time.monotonic(), threading.Event()

    def peak(nodes: list[ClusterNode]) -> float:
        highest = 0.0
        while not ended.wait(SAMPLE_S):
            with suppress(FileNotFoundError):  # the process has not started yet
                highest = max(highest, memory(nodes).anonymous)
        return highest

    with ThreadPoolExecutor(2) as pool:
        peaks = pool.map(peak, ([node], others))
        try:
            work()
        finally:
            ended.set()
    seconds, (own_peak, others_peak) = time.monotonic() - began, peaks
    print(f"{title:>10}: {seconds:.1f} s, peak {own_peak:.0f} MiB (others: {others_peak:.0f} MiB)")
    return seconds


def _fill(leader: ClusterNode, tasks: int) -> None:
    def task(seq: int) -> p.Publish:
        id = uuid.uuid4()
        payload = celery_payload("shop.add", str(id))
        return p.Publish(seq, "", QUEUE, True, 0, {"key": id.int >> 65}, payload)

    with closing(LightClients()) as clients:
        producer = clients.connect(leader.address)
        clients.wait_idle()
        for left in range(tasks, 0, -BATCH):
            producer.send_batch([task(producer.seq + at) for at in range(min(left, BATCH))])
            clients.run_until(lambda: len(producer.pending) < UNCONFIRMED_MAX, "confirms")
        clients.wait_idle()


if __name__ == "__main__":
    main()
