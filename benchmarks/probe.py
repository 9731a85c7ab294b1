"""Measures the latency that an application sees while a benchmark loads the cluster."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from benchmarks.meter import Latencies, Meter
from benchmarks.quiet_cluster import pids_of
from benchmarks.timed_cluster import TimedCluster
from broker.client import Client, Delivery

QUEUE = "probe"
PAUSE_S = 0.05
WAIT_S = 60.0


@contextmanager
def probed(cluster: TimedCluster, phase: str) -> Iterator[None]:
    """Publish and consume one message at a time during a block, and print the measurements."""
    done, since = threading.Event(), time.time()
    with (
        Client(cluster.url, timeout=WAIT_S, connect_timeout=WAIT_S) as client,
        ThreadPoolExecutor(1) as thread,
    ):
        client.declare_queue(QUEUE)
        client.channel().consume(QUEUE)
        measuring = thread.submit(_measure, client, done)
        try:
            with Meter(pids_of(cluster)) as meter:
                yield
        finally:
            done.set()
        latencies = measuring.result()
    print(
        f"{phase}: {meter.seconds:.1f} s\n"
        f"  publish to delivery: p50 {latencies.percentile_ms(50):.0f} ms, p99 "
        f"{latencies.percentile_ms(99):.0f} ms, maximum {1000 * max(latencies.seconds):.0f} ms\n"
        f"  CPU per node: {meter.server_cpu_s / meter.seconds / len(meter.pids):.0%} of a core; "
        f"longest loop iterations in ms: {cluster.long_turns(since)[:3]}",
        flush=True,
    )


def _measure(client: Client, done: threading.Event) -> Latencies:
    latencies = Latencies()
    while not latencies.seconds or not done.wait(PAUSE_S):
        began = time.monotonic()
        client.publish(b"probe", routing_key=QUEUE)
        delivery = client.next_event(WAIT_S)
        assert isinstance(delivery, Delivery), delivery
        latencies.seconds.append(time.monotonic() - began)
        delivery.ack()
    return latencies


def time_pages(cluster: TimedCluster, *paths: str) -> dict[str, bytes]:
    """Request HTTP paths from the first node, print the cost of each, and return the bodies."""
    bodies = {}
    for path in paths:
        began = time.monotonic()
        status, bodies[path] = cluster.nodes[0].http(path, WAIT_S)
        assert status == 200, (path, status, bodies[path][:300])
        taken_s, size_kb = time.monotonic() - began, len(bodies[path]) / 1000
        print(f"GET {path}: {taken_s:.2f} s, {size_kb:,.0f} kB", flush=True)
    return bodies
