"""`make bench-schedule`: measures the punctuality and memory cost of scheduled messages.

    python -m benchmarks.schedule [--per-second 1000] [--seconds 20] [--waiting 1000000]

On three local nodes, `--per-second` messages become due each second, and a consumer records how
long after its scheduled time each one arrives. The benchmark then measures the cost of idle
consumers. Finally, it fills another queue with `--waiting` ready messages and as many that are due
in a month, prints the nodes' memory usage, and measures punctuality again.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.depth import memory
from benchmarks.meter import Meter
from benchmarks.quiet_cluster import pids_of
from broker.client import Client, Delivery
from tests.support.cluster import Cluster

DEEP, DUE, BUSY = "deep", "due", "busy"
MONTH_MS = 30 * 86_400_000
AHEAD_S = 5.0
PREFETCH = 1000
BODY = bytes(200)
IDLE_CHANNELS = 8


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.schedule", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--per-second", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--waiting", type=int, default=1_000_000)
    parser.add_argument("--idle", type=int, default=2000, help="idle consumers")
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-schedule-") as folder,
        Cluster(Path(folder), shards=8) as cluster,
    ):
        cluster.wait_ready()
        with Client(cluster.url, timeout=60.0) as client:
            for queue in (DEEP, DUE, BUSY):
                client.declare_queue(queue)
            _punctuality(client, given.per_second, given.seconds, "empty")
            _idle_consumers(cluster, client, given.idle)
            if given.waiting:
                _wait(cluster, client, given.waiting)
                _punctuality(client, given.per_second, given.seconds, "deep")


def _wait(cluster: Cluster, client: Client, messages: int) -> None:
    began = time.monotonic()
    for _ in range(messages):
        client.publish_nowait(BODY, routing_key=DEEP)
    client.flush(60)
    ready_s = time.monotonic() - began
    due_ms = int(time.time() * 1000) + MONTH_MS
    began = time.monotonic()
    for number in range(messages):
        client.publish_nowait(BODY, routing_key=DEEP, options={"not_before_ms": due_ms + number})
    client.flush(60)
    scheduled_s = time.monotonic() - began
    used = memory(cluster.running)
    print(
        f"{messages:,} ready at {messages / ready_s:,.0f}/s, as many scheduled at "
        f"{messages / scheduled_s:,.0f}/s; a node uses RssAnon {used.anonymous:.0f} MiB, "
        f"RssFile {used.file:.0f} MiB",
        flush=True,
    )


def _punctuality(client: Client, per_second: int, seconds: int, what: str) -> None:
    count = per_second * seconds
    first_ms = int((time.time() + AHEAD_S + count / 10_000) * 1000)
    for number in range(count):
        due_ms = first_ms + number * 1000 // per_second
        client.publish_nowait(
            due_ms.to_bytes(8, "big"), routing_key=DUE, options={"not_before_ms": due_ms}
        )
    client.flush(60)
    channel = client.channel()
    channel.set_prefetch(PREFETCH)
    channel.consume(DUE)
    late = []
    for _ in range(count):
        event = client.next_event(60.0)
        assert isinstance(event, Delivery), event
        late.append(time.time() * 1000 - int.from_bytes(event.payload, "big"))
        event.ack()
    channel.close()
    cuts = statistics.quantiles(late, n=1000)
    print(
        f"{what}: {count:,} messages due at {per_second:,}/s: earliest {min(late):.1f}, "
        f"p50 {cuts[499]:.1f}, p99 {cuts[989]:.1f}, p99.9 {cuts[998]:.1f}, "
        f"latest {max(late):.1f} ms late",
        flush=True,
    )


def _idle_consumers(cluster: Cluster, client: Client, count: int) -> None:
    before = _throughput(cluster, client)
    idle_clients = [Client(cluster.url, timeout=60.0) for _ in range(IDLE_CHANNELS)]
    for number in range(count):
        other = idle_clients[number % len(idle_clients)]
        queue = f"idle-{number % 100}"
        if number < 100:
            other.declare_queue(queue)
        channel = other.channel()
        channel.set_prefetch(1)
        channel.consume(queue)
    during = _throughput(cluster, client)
    for other in idle_clients:
        other.close()
    after = _throughput(cluster, client)
    print(
        f"published and consumed: {before:,.0f}/s before, {during:,.0f}/s with {count:,} idle "
        f"consumers, {after:,.0f}/s after they closed",
        flush=True,
    )


def _throughput(cluster: Cluster, client: Client, count: int = 20_000) -> float:
    pids = pids_of(cluster)
    channel = client.channel()
    channel.set_prefetch(500)
    channel.consume(BUSY)
    with Meter(pids) as meter:
        for _ in range(count):
            client.publish_nowait(BODY, routing_key=BUSY)
        for _ in range(count):
            event = client.next_event(60.0)
            assert isinstance(event, Delivery), event
            event.ack()
    channel.close()
    return count / meter.seconds


if __name__ == "__main__":
    main()
