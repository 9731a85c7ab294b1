"""Scaling curves: performance by number of publishers, queue depth and number of queues.

Each curve takes a `Target` and yields (size, measurement) pairs.
"""

import time
from collections.abc import Callable, Iterator

from kombu import Queue

from benchmarks.meter import Meter
from benchmarks.workloads import (
    SETTLE_S,
    Target,
    consume_loop,
    fill,
    new_queue,
    new_queues,
    publish_threads,
)

PUBLISHERS = (1, 2, 4, 8, 16, 32)
DEPTHS = (100, 1_000, 10_000, 100_000)
QUEUES = (1, 10, 100)
TAKEN = 2_000
"""Number of messages over which the CPU cost is measured."""

Curve = Callable[[Target], Iterator[tuple[int, float]]]


def latency_by_publishers(target: Target) -> Iterator[tuple[int, float]]:
    """Yield the median confirm latency in ms for each number of publishers."""
    for publishers in PUBLISHERS:
        seen = publish_threads(target, f"{publishers} publishers", threads=publishers)
        yield publishers, seen.p50_ms


def cost_by_depth(target: Target) -> Iterator[tuple[int, float]]:
    """Yield the nodes' total CPU time per message, in µs, for each queue depth."""
    held = 0
    with new_queue(target) as queue, target.connect(confirm=False) as connection:
        for depth in DEPTHS:
            began = time.monotonic()
            fill(connection, [queue], depth - held)
            held = depth
            yield depth, _cost(target, [queue])
            # The next step takes ten times as long.
            if 10 * (time.monotonic() - began) > SETTLE_S:
                break


def cost_by_queues(target: Target) -> Iterator[tuple[int, float]]:
    """Yield the nodes' total CPU time per message, in µs, for each number of queues."""
    for count in QUEUES:
        with new_queues(target, count) as queues:
            yield count, _cost(target, queues)


def _cost(target: Target, queues: list[Queue]) -> float:
    with target.connect(confirm=False) as connection:
        connection.connect()
        with Meter(target.pids) as meter:
            fill(connection, queues, TAKEN)
            taken = consume_loop(connection, queues, lambda count: count >= TAKEN, SETTLE_S)
    assert taken >= TAKEN, f"{taken} messages came within {SETTLE_S} s"
    return 1e6 * meter.server_cpu_s / taken


LATENCY, DEPTH, SPREAD = "concurrent publishers", "messages in the queue", "queues"
CURVES: dict[str, Curve] = {
    LATENCY: latency_by_publishers,
    SPREAD: cost_by_queues,
    DEPTH: cost_by_depth,
}
"""Curves by the name of their independent variable."""
