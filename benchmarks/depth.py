"""`make bench-depth`: measures a queue of a million tasks on three real nodes.

    empty --publish--> deep --kill and restart the leader--> deep --drain--> empty --publish--> ...

`make bench-deep-queue` queues ten million small tasks on one node, and stops after the restart.

Each step prints the rate, the nodes' CPU time per message, their longest loop iteration, and their
memory and disk usage. On a busy machine, CPU time is more reliable than the rate. RssAnon is a
process's private memory.
RssFile consists almost entirely of the store's mapped pages, which the kernel reclaims under memory
pressure and the node releases beyond `mapped_bytes_max`.
"""

import argparse
import random
import tempfile
import time
import uuid
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.celery_load import celery_payload
from benchmarks.light_client import LightClients
from benchmarks.meter import Latencies, process_cpu_s
from benchmarks.optimized_python import run_optimized
from benchmarks.quiet_cluster import quietly_running
from benchmarks.timed_cluster import TimedCluster
from broker import protocol as p
from broker.client import Client, Delivery
from tests.support.cluster import Cluster, ClusterNode, eventually

QUEUE = "deep"
STEPS = 20
PREFETCH = 500
SETTLE_S = 120.0
BATCH = 250
UNCONFIRMED_MAX = 1000
SINGLE_PUBLISHES = 3000


@dataclass(frozen=True, slots=True)
class Memory:
    """Highest memory usage of any node, in MiB."""

    anonymous: float
    file: float


def memory(nodes: list[ClusterNode]) -> Memory:
    """Return the highest anonymous and file-backed memory usage among the nodes."""
    return Memory(
        max(_status_mb(node, "RssAnon") for node in nodes),
        max(_status_mb(node, "RssFile") for node in nodes),
    )


def _status_mb(node: ClusterNode, name: str) -> float:
    assert node.process is not None
    for line in Path(f"/proc/{node.process.pid}/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) / 1024
    return 0.0


def disk_mb(cluster: Cluster) -> float:
    """Return the largest disk usage of any node's data file, in MiB."""
    files = [node.data_dir / "data.mdb" for node in cluster.nodes]
    return max(file.stat().st_blocks * 512 for file in files) / (1 << 20)


@dataclass(slots=True)
class Steps:
    """Prints and records the progress of a long workload."""

    cluster: TimedCluster
    what: str
    rates: list[float] = field(default_factory=list)
    cpu_us: list[float] = field(default_factory=list)
    longest_ms: list[float] = field(default_factory=list)
    anonymous_mb: list[float] = field(default_factory=list)
    _at: float = 0.0
    _cpu: float = 0.0

    def begin(self) -> None:
        """Start timing."""
        self._at, self._cpu = time.time(), self._cpu_s()

    def step(self, done: int, total: int) -> None:
        """Record and print a step of `done` messages, with `total` completed so far."""
        now, cpu = time.time(), self._cpu_s()
        self.rates.append(done / (now - self._at))
        self.cpu_us.append(1e6 * (cpu - self._cpu) / done)
        self.longest_ms.append(max(self.cluster.long_turns(self._at), default=0.0))
        self._at, self._cpu = now, cpu
        used = memory(self.cluster.running)
        self.anonymous_mb.append(used.anonymous)
        print(
            f"{self.what} {total:>10,}: {self.rates[-1]:7,.0f}/s, {self.cpu_us[-1]:5.0f} us of the "
            f"nodes' CPU each, longest iteration {self.longest_ms[-1]:4.0f} ms; "
            f"RssAnon {used.anonymous:4.0f}, RssFile {used.file:5.0f}, "
            f"disk {disk_mb(self.cluster):6.0f} MiB",
            flush=True,
        )

    def _cpu_s(self) -> float:
        nodes = self.cluster.running
        return sum(process_cpu_s(node.process.pid) for node in nodes if node.process is not None)


def main() -> None:
    """Run the benchmark and print a summary."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.depth", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--bytes", type=int, default=1024, help="size of each body")
    parser.add_argument("--shards", type=int, default=8)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--no-drain", action="store_true", help="stop after the restart")
    given = parser.parse_args()
    if given.messages < STEPS or given.messages % STEPS:
        parser.error(f"--messages is {given.messages}; it must be a multiple of {STEPS}")
    run_optimized()
    with tempfile.TemporaryDirectory(prefix="raftmq-depth-") as folder:
        cluster, empty = (
            TimedCluster(Path(folder, name), nodes=given.nodes, shards=given.shards)
            for name in ("deep", "empty")
        )
        with quietly_running(cluster), quietly_running(empty):
            _measure(cluster, empty, given.messages, bytes(given.bytes), drain=not given.no_drain)


def _measure(
    cluster: TimedCluster, empty: Cluster, messages: int, body: bytes, *, drain: bool
) -> None:
    for each in (cluster, empty):
        with Client(each.url, timeout=60.0) as client:
            client.declare_queue(QUEUE)
    filled = _fill(cluster, messages, body)
    compared = _compare_single_publishes(cluster, empty, "directly after the fill")
    _wait_swept(cluster)
    compared += _compare_single_publishes(cluster, empty, "between checkpoints")
    restarted_s = _restart(cluster, messages + compared)
    deep, disk_deep, part = memory(cluster.running), disk_mb(cluster), STEPS // 5
    peak_mb = max(_status_mb(node, "VmHWM") for node in cluster.running)
    print(
        f"\n{messages:,} messages of {len(body):,} bytes\n"
        f"publish: first fifth {_mean(filled.rates[:part]):,.0f}/s and "
        f"{sum(filled.cpu_us[:part]) / part:.1f} us, last fifth {_mean(filled.rates[-part:]):,.0f}"
        f"/s and {sum(filled.cpu_us[-part:]) / part:.1f} us; the longest loop iteration used "
        f"{max(filled.longest_ms):.0f} ms of CPU\n"
        f"memory of a node: RssAnon up to {max(filled.anonymous_mb):.0f} MiB; after the restart "
        f"{deep.anonymous:.0f} MiB, RssFile {deep.file:.0f} MiB, peak of both {peak_mb:.0f} MiB\n"
        f"the leader, killed and started, is ready after {restarted_s:.1f} s\n"
        f"disk of a node: {disk_deep:,.0f} MiB\n"
    )
    if not drain:
        return
    drained = _drain(cluster, messages + compared)
    _wait_swept(cluster)
    disk_empty = disk_mb(cluster)
    again = _fill(cluster, messages // 2, body)
    disk_again = disk_mb(cluster)
    used = memory(cluster.running)
    print(
        f"\ndrain: {_mean(drained.rates):,.0f}/s, first {drained.rates[0]:,.0f}/s, "
        f"last {drained.rates[-1]:,.0f}/s\n"
        f"memory of a node at the end: RssAnon {used.anonymous:.0f} MiB\n"
        f"disk of a node: deep {disk_deep:,.0f} MiB, drained {disk_empty:,.0f} MiB, "
        f"half as many published again {disk_again:,.0f} MiB ({again.rates[-1]:,.0f}/s)"
    )


def _mean(rates: list[float]) -> float:
    return len(rates) / sum(1 / rate for rate in rates)


def _fill(cluster: TimedCluster, messages: int, body: bytes) -> Steps:
    """Publish in batches. Each message has a task key, like those that Celery publishes."""
    steps, each = Steps(cluster, "published"), max(1, messages // STEPS)
    payload, key = p.encode_content(p.Content({}, {}, body)), random.Random(messages).getrandbits
    with closing(LightClients()) as clients:
        producer = clients.connect(cluster.leader_of_queue(QUEUE).address)
        clients.wait_idle()
        steps.begin()
        for done in range(each, messages + 1, each):
            for left in range(each, 0, -BATCH):
                seqs = range(producer.seq, producer.seq + min(left, BATCH))
                producer.send_batch(
                    [p.Publish(seq, "", QUEUE, True, 0, {"key": key(63)}, payload) for seq in seqs]
                )
                clients.run_until(lambda: len(producer.pending) < UNCONFIRMED_MAX, "confirms")
            clients.wait_idle()
            steps.step(each, done)
    return steps


def _compare_single_publishes(deep: Cluster, empty: Cluster, when: str) -> int:
    """Publish one task at a time to each cluster in turn, and return the number per cluster."""
    payload, times = celery_payload("work", str(uuid.uuid4())), (Latencies(), Latencies())
    with closing(LightClients()) as clients:
        addresses = [each.leader_of_queue(QUEUE).address for each in (deep, empty)]
        producers = [clients.connect(address) for address in addresses]
        clients.wait_idle()
        for key in range(SINGLE_PUBLISHES):
            for producer, latencies in zip(producers, times, strict=True):
                publish = p.Publish(producer.seq, "", QUEUE, True, 0, {"key": key}, payload)
                began = time.monotonic()
                clients.call(producer, publish)
                latencies.seconds.append(time.monotonic() - began)
    for rank in (50, 99):
        deep_ms, empty_ms = (each.percentile_ms(rank) for each in times)
        print(f"one publish {when}: p{rank} {deep_ms:.2f} ms, without a backlog {empty_ms:.2f} ms")
    return SINGLE_PUBLISHES


def _drain(cluster: TimedCluster, messages: int) -> Steps:
    steps, each = Steps(cluster, "taken"), max(1, messages // STEPS)
    with Client(cluster.url, timeout=60.0) as client:
        channel = client.channel()
        channel.set_prefetch(PREFETCH)
        channel.consume(QUEUE)
        steps.begin()
        for done in range(1, messages + 1):
            event = client.next_event(30.0)
            assert isinstance(event, Delivery), event
            event.ack()
            if done % each == 0:
                steps.step(each, done)
    return steps


def _restart(cluster: Cluster, messages: int) -> float:
    """Kill and restart the queue's leader. Return the seconds from restart to readiness."""
    leader = cluster.leader_of_queue(QUEUE)
    cluster.kill(leader)
    if cluster.running:
        cluster.leader_of_queue(QUEUE)  # wait for a new leader
    began = time.monotonic()
    cluster.restart(leader)
    cluster.wait_ready(60.0, [leader])
    ready_s = time.monotonic() - began
    with Client(cluster.url_of(leader), timeout=60.0) as client:
        info = client.declare_queue(QUEUE)
    assert info.messages == messages, info
    cluster.wait_caught_up(60.0)
    return ready_s


def _wait_swept(cluster: Cluster) -> None:
    """Wait until the nodes have finished sweeping the consumed messages."""

    def quiet() -> bool:
        before = sum(node.metric("raftmq_commits_total") for node in cluster.running)
        time.sleep(3.0)
        return sum(node.metric("raftmq_commits_total") for node in cluster.running) - before < 30

    eventually(quiet, SETTLE_S, "the nodes are quiet")


if __name__ == "__main__":
    main()
