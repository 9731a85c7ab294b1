"""`python -m benchmarks.memory_limit [LOAD ...]`: three nodes under a real limit of 512 MiB each.

Each load runs on a new cluster until it is rejected or finished. Then all nodes restart, and a
consumer drains the queues. This needs root and the memory controller of cgroup 1 or 2.
"""

import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from benchmarks.overload import DAY_S, MIB, own_memory_mib, pipeline, task_id
from broker.client import Client
from broker.errors import StorageFull, Unavailable
from broker.protocol import Content
from broker.system.process_limits import cgroup_folders
from tests.support.cluster import Cluster, ClusterNode, python_environment

LIMIT_BYTES = 512 * MIB
LIMIT_FILES = ("memory.limit_in_bytes", "memory.max")
LARGE = bytes(16 * MIB - 1024)
QUEUES = [f"q{number}" for number in range(16)]


class LimitedCluster(Cluster):
    """Cluster whose nodes each run in their own cgroup, nested in that of this process."""

    def group_of(self, node: ClusterNode) -> Path:
        parent = next(each for each in cgroup_folders("memory") if (each / "memory.stat").exists())
        return parent / f"raftmq-bench-{node.port}"

    def _spawn(self, node: ClusterNode) -> None:
        (group := self.group_of(node)).mkdir(exist_ok=True)
        next(group / name for name in LIMIT_FILES if (group / name).exists()).write_text(
            str(LIMIT_BYTES)
        )
        node.directory.mkdir(parents=True, exist_ok=True)
        joined = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', group / "cgroup.procs"]
        with node.log_path.open("ab") as log:
            node.process = subprocess.Popen(
                [*joined, *self.arguments(node)],
                cwd=node.directory,
                env=python_environment(),
                stdout=log,
                stderr=log,
            )

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        for node in self.nodes:
            self.group_of(node).rmdir()


def large_messages(cluster: Cluster, client: Client) -> None:
    """Publish 72 large messages from 24 concurrent clients; all fit in one prefetch window."""

    def send(number: int) -> None:
        with Client(cluster.url_of(cluster.nodes[0]), timeout=120) as own:
            for _ in range(3):
                while not accepts(own, LARGE, QUEUES[number % 4]):
                    time.sleep(0.5)

    with ThreadPoolExecutor(24) as senders:
        list(senders.map(send, range(24)))


def fairness_keys(cluster: Cluster, client: Client) -> None:
    with client.pipeline() as publishes:
        for start in range(0, 200_000 * len(QUEUES), 5000):
            for number in range(start, start + 5000):
                content = Content({}, {"x-key": task_id(number)}, b"")
                publishes.publish(content, "", QUEUES[number % len(QUEUES)])
            publishes.flush()


def open_chords(cluster: Cluster, client: Client) -> None:
    add = client.results.chord_part_nowait
    pipeline(add(task_id(n), "part", b"1", size=2, ttl=DAY_S) for n in range(3_000_000))


def cache_keys(cluster: Cluster, client: Client) -> None:
    cache = client.cache("values")
    for start in range(0, 7_000_000, 1000):
        cache.put_many({task_id(number): 1 for number in range(start, start + 1000)})


LOADS: dict[str, Callable[[Cluster, Client], None]] = {
    load.__name__: load for load in (large_messages, fairness_keys, open_chords, cache_keys)
}


def accepts(client: Client, body: bytes = b"", queue: str = QUEUES[0]) -> bool:
    with suppress(StorageFull):
        client.publish(body, "", queue)
        return True
    return False


def drain(client: Client) -> int:
    channel, count = client.channel(), 0
    channel.set_prefetch(1000)
    for queue in QUEUES:
        channel.consume(queue)
    with suppress(TimeoutError, Unavailable):
        while event := client.next_event(5):
            event.ack()
            count += 1
    return count


def measure(folder: Path, name: str) -> None:
    with LimitedCluster(folder, shards=8) as cluster:
        cluster.wait_ready()
        peak, done = 0, threading.Event()

        def watch() -> None:
            nonlocal peak
            while not done.wait(0.02):
                with suppress(OSError, TypeError):  # a node was killed
                    peak = max(peak, *map(own_memory_mib, cluster.nodes))

        threading.Thread(target=watch, daemon=True).start()
        with Client(cluster.url, timeout=60) as client:
            for queue in QUEUES:
                client.declare_queue(queue)
            try:
                LOADS[name](cluster, client)
            except StorageFull as error:
                print(f"{name}: {error}", flush=True)
        for node in cluster.nodes:
            assert node.running, f"{name}: node {node.id} was killed"
            cluster.kill(node)
            cluster.restart(node)
        cluster.wait_ready(timeout_s=120)
        with Client(cluster.url, timeout=60) as client:
            drained, resumes = drain(client), accepts(client)
        done.set()
        print(
            f"{name}: peak {peak} MiB, {len(cluster.running)} nodes run, {drained:,} messages "
            f"drained, then publishing {'works' if resumes else 'is rejected'}",
            flush=True,
        )


def main() -> None:
    for name in sys.argv[1:] or LOADS:
        with tempfile.TemporaryDirectory(prefix="raftmq-memory-") as folder:
            measure(Path(folder), name)


if __name__ == "__main__":
    main()
