"""`make bench-overload`: measures nodes with very many results or chords, or noisy neighbors.

python -m benchmarks.overload results [--counts 2000000,20000000]
python -m benchmarks.overload stalls [--window 200]
python -m benchmarks.overload large|flood

results   memory, disk, restart time and read latency of one node with default settings
stalls    longest loop iteration with 250,000 open chords or a million results in one shard
large     publish latency on three nodes while another client streams 10 MiB messages
flood     publish latency while another client publishes small messages as fast as it can
"""

import argparse
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from benchmarks.timed_cluster import TimedCluster
from broker.client import Client
from tests.support.cluster import Cluster, ClusterNode, eventually, python_environment

DAY_S = 86_400.0
MIB = 1 << 20
RESULT = (
    '{"status": "SUCCESS", "result": %d, "traceback": null, "children": [], '
    '"date_done": "2026-01-01T00:00:00.%06d+00:00", "task_id": "%s", "raftmq_run": [%d, %d, 0]}'
)
LARGE_SENDER = """
import sys
from broker.client import Client
with Client(sys.argv[1], timeout=60) as client:
    channel, body = client.channel(), bytes(10 << 20)
    while True:
        client.publish(body, "", "other")
        channel.get("other", no_ack=True)
        print(flush=True)
"""
FLOOD_SENDER = """
import sys
from broker.client import Client
from benchmarks.overload import pipeline
with Client(sys.argv[1], timeout=60) as client:
    while True:
        pipeline(client.publish_nowait(bytes(500), "", "other") for _ in range(10_000))
        print(10_000 * "\\n", end="", flush=True)
"""


def task_id(number: int) -> str:
    return str(uuid.UUID(int=(number + 1) * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128)))


def result_of(number: int) -> tuple[str, bytes]:
    id = task_id(number)
    value = RESULT % (number, number * 7919 % 10**6, id, 1767225600000 + number, number << 20)
    return f"celery-task-meta-{id}", value.encode()


def pipeline(calls: Iterable, window: int = 1000) -> None:
    in_flight: deque = deque()
    for call in calls:
        in_flight.append(call)
        if len(in_flight) > window:
            in_flight.popleft().wait()
    for call in in_flight:
        call.wait()


def store_results(client: Client, numbers: range, window: int = 1000) -> None:
    put = client.results.put_nowait
    pipeline((put(*result_of(number), ttl=DAY_S, final=True) for number in numbers), window)


def own_memory_mib(node: ClusterNode) -> int:
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) >> 10


def timed_ms(call: Callable[[], object]) -> float:
    start = time.perf_counter()
    call()
    return 1000 * (time.perf_counter() - start)


def measure_results(folder: Path, counts: list[int]) -> None:
    print("| results | stored/s | own memory | data file | restart | old result: p50, p99 |")
    print("|---|---|---|---|---|---|")
    with Cluster(folder, nodes=1, shards=8) as cluster:
        cluster.wait_ready()
        (node,), stored = cluster.nodes, 0
        for count in counts:
            with Client(cluster.url, timeout=60) as client:
                taken_ms = timed_ms(lambda: store_results(client, range(stored, count)))  # noqa: B023
            rate, stored, memory = 1000 * (count - stored) / taken_ms, count, own_memory_mib(node)
            cluster.kill(node)
            start = time.perf_counter()
            cluster.restart(node)
            cluster.wait_ready(timeout_s=120)
            with Client(cluster.url, timeout=60) as client:
                assert all(client.results.get_many([result_of(n)[0] for n in range(100)]))
                restart_s, times = time.perf_counter() - start, []
                for key, value in map(result_of, random.Random(1).sample(range(count), 2000)):
                    start = time.perf_counter()
                    assert client.results.get(key) == value
                    times.append(1000 * (time.perf_counter() - start))
            file_mib = (node.data_dir / "data.mdb").stat().st_size >> 20
            p50, p99 = statistics.median(times), statistics.quantiles(times, n=100)[-1]
            print(
                f"| {count:,} | {rate:,.0f} | {max(memory, own_memory_mib(node))} MiB | "
                f"{file_mib:,} MiB | {restart_s:.1f} s | {p50:.1f} ms, {p99:.1f} ms |",
                flush=True,
            )


def measure_stalls(folder: Path, window: int) -> None:
    def chords(client: Client) -> None:
        """Open chords whose expiry times are spread as if 500 were opened per second."""
        add, numbers = client.results.chord_part_nowait, range(250_000)
        parts = (add(task_id(n), "part", b"1", size=2, ttl=DAY_S + n / 500) for n in numbers)
        pipeline(parts, window)

    loads = {
        "250,000 open chords": chords,
        "1,000,000 results": lambda client: store_results(client, range(1_000_000), window),
    }
    for number, (name, load) in enumerate(loads.items()):
        settings = {"RAFTMQ_AUDIT_MS": "5000"}
        with TimedCluster(folder / str(number), nodes=1, shards=2, settings=settings) as cluster:
            cluster.wait_ready()
            with Client(cluster.url, timeout=60) as client:
                start = time.time()
                load(client)
                for _ in range(200):  # enough for a checkpoint of the whole state
                    pipeline((client.results.put_nowait("other", b"") for _ in range(1000)), window)
                    time.sleep(0.02)
            longest = ", ".join(f"{each:.0f}" for each in cluster.long_turns(start)[:5])
            print(f"{name}: the longest loop iterations took {longest} ms", flush=True)


def measure_neighbor(folder: Path, program: str) -> None:
    with Cluster(folder, shards=8) as cluster:
        cluster.wait_ready()
        time.sleep(8)  # until each shard has its preferred leader

        def elections() -> float:
            return sum(node.metric("raftmq_elections_total") for node in cluster.nodes)

        with Client(cluster.url, timeout=60) as client:
            for name in ("other", "small"):
                client.declare_queue(name)

            def latencies() -> list[float]:
                """Publish 20 times per second, measuring latency from when each publish was due."""
                start, times = time.perf_counter(), []
                for due in (start + number / 20 for number in range(300)):
                    time.sleep(max(0, due - time.perf_counter()))
                    client.publish(bytes(500), "", "small")
                    times.append(1000 * (time.perf_counter() - due))
                return times

            alone, before = latencies(), elections()
            command, log = [sys.executable, "-c", program, cluster.url], folder / "sent"
            with log.open("w") as output:
                sender = subprocess.Popen(command, stdout=output, env=python_environment())
            try:
                eventually(log.read_text, 30, "the other client's messages")
                beside = latencies()
            finally:
                sender.kill()
                sender.wait()
        for name, times in (("alone", alone), ("beside the other client", beside)):
            p50, p99 = statistics.median(times), statistics.quantiles(times, n=100)[-1]
            print(f"{name}: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
        count = len(log.read_text())
        print(f"it sent {count} messages in 15 s, {elections() - before:.0f} leader changes")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overload", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    senders = {"large": LARGE_SENDER, "flood": FLOOD_SENDER}
    parser.add_argument("part", choices=("results", "stalls", *senders))
    parser.add_argument("--counts", default="2000000,20000000", help="result counts, ascending")
    parser.add_argument("--window", type=int, default=200, help="stalls: operations in flight")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-overload-") as name:
        if given.part == "results":
            measure_results(Path(name), list(map(int, given.counts.split(","))))
        elif given.part == "stalls":
            measure_stalls(Path(name), given.window)
        else:
            measure_neighbor(Path(name), senders[given.part])


if __name__ == "__main__":
    main()
