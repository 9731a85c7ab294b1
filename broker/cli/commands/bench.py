"""The `raftmq bench` command, which measures throughput and latency.

Publishing and delivery are measured separately. Publishers and consumers are threads in this
process, each with its own client. Every message starts with its publish time, from which the
consumer computes the delivery latency.
"""

import struct
import threading
import time
from array import array
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Final
from uuid import uuid4

import click
import msgspec

from broker.cli.connection import connected, json_option, options, print_result, url_option
from broker.errors import ConnectFailed
from broker.tables import table
lazy from broker.client import Client, Delivery

SECONDS_MAX: Final = 600
CLIENTS_MAX: Final = 64
SIZE_MAX: Final = 16 << 20
PREFETCH: Final = 100
READY_S: Final = 30.0
_TIME: Final = struct.Struct("<q")
_QUEUE_EXPIRY_MS: Final = 60_000
"""Expiry of the benchmark queue, so that the cluster deletes it if this process is killed."""


class BenchFigures(msgspec.Struct, frozen=True, kw_only=True):
    """Throughput and latency of either publishing or delivery."""

    messages: int
    per_s: float
    p50_ms: float | None  #: None if no message was measured
    p99_ms: float | None


class BenchResult(msgspec.Struct, frozen=True, kw_only=True):
    """The settings and results of a benchmark run."""

    seconds: float
    clients: int
    size: int
    batch: int
    published: BenchFigures  #: latency until a majority of nodes had the message on disk
    delivered: BenchFigures  #: latency from publisher to consumer


@click.command("bench")
@click.option(
    "--seconds",
    type=click.FloatRange(0.1, SECONDS_MAX),
    default=5.0,
    show_default=True,
    help="Duration of the benchmark.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, CLIENTS_MAX),
    default=4,
    show_default=True,
    help="Number of publishers, and also of consumers.",
)
@click.option(
    "--size",
    type=click.IntRange(_TIME.size, SIZE_MAX),
    default=1024,
    show_default=True,
    help="Message size in bytes.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 1000),
    default=1,
    show_default=True,
    help="Number of messages that a publisher sends before waiting for confirms.",
)
@options(url_option, json_option)
def bench(seconds: float, clients: int, size: int, batch: int, url: str, as_json: bool) -> None:
    """Measure the cluster's throughput and latency.

    The command creates a temporary queue, publishes to it and consumes from it. The load affects
    other clients of the cluster. All benchmark clients run in one process. Use --clients 1 for the
    lowest latency, and more clients with --batch 100 for the highest throughput.
    """
    queue = f"raftmq-bench-{uuid4().hex[:8]}"
    with ExitStack() as stack:
        first = stack.enter_context(connected(url))
        first.declare_queue(queue, arguments={"x-expires": _QUEUE_EXPIRY_MS})
        stack.callback(first.delete_queue, queue)
        others = [stack.enter_context(connected(url)) for _ in range(2 * clients)]
        run = _Run(queue, seconds, size, batch, parties=len(others) + 1)
        run.run(others[:clients], others[clients:])
        sent, got = run.figures(run.sent_ms), run.figures(run.got_ms)
    seen = BenchResult(
        seconds=seconds, clients=clients, size=size, batch=batch, published=sent, delivered=got
    )
    print_result(seen, as_json, lambda: describe(seen))


class _Run:
    """The threads and samples of one benchmark run."""

    def __init__(self, queue: str, seconds: float, size: int, batch: int, parties: int) -> None:
        self.sent_ms, self.got_ms = array("d"), array("d")
        self._queue, self._seconds, self._size, self._batch = queue, seconds, size, batch
        self._start = threading.Barrier(parties)
        self._stop = threading.Event()
        self._errors: list[BaseException] = []

    def run(self, publishers: list[Client], consumers: list[Client]) -> None:
        """Run the benchmark, and re-raise the first error from any thread."""
        with ThreadPoolExecutor(len(publishers) + len(consumers)) as pool:
            works = [pool.submit(self._publish, client) for client in publishers]
            works += [pool.submit(self._consume, client) for client in consumers]
            for work in works:
                work.add_done_callback(self._on_thread_done)
            try:
                self._start.wait(READY_S)
                self._stop.wait(self._seconds)
            except threading.BrokenBarrierError:
                pass  # the failed thread's error is raised below
            finally:
                self._stop.set()
        errors = [error for work in works if (error := work.exception()) is not None]
        # An error in one thread breaks the barrier for the others, so prefer the original error.
        errors.sort(key=lambda error: isinstance(error, threading.BrokenBarrierError))
        if errors and isinstance(errors[0], threading.BrokenBarrierError):
            raise ConnectFailed(f"the clients did not connect within {READY_S:g} s")
        if errors:
            raise errors[0]

    def _on_thread_done(self, work: Future[None]) -> None:
        if work.exception() is not None:
            self._stop.set()
            self._start.abort()

    def figures(self, times_ms: array[float]) -> BenchFigures:
        """Compute the count, throughput and latency percentiles from the samples."""
        ordered = sorted(times_ms)

        def percentile(share: float) -> float | None:
            return round(ordered[int(share * len(ordered))], 2) if ordered else None

        return BenchFigures(
            messages=len(ordered),
            per_s=round(len(ordered) / self._seconds, 1),
            p50_ms=percentile(0.5),
            p99_ms=percentile(0.99),
        )

    def _publish(self, client: Client) -> None:
        rest = bytes(self._size - _TIME.size)
        client.inspect("status")  # connect before the measurement starts
        self._start.wait(READY_S)
        while not self._stop.is_set():
            began = time.monotonic_ns()
            body = _TIME.pack(began) + rest
            if self._batch == 1:
                client.publish(body, routing_key=self._queue)
            else:
                for _ in range(self._batch):
                    client.publish_nowait(body, routing_key=self._queue)
                client.flush()
            if not self._stop.is_set():
                took_ms = (time.monotonic_ns() - began) / 1e6
                self.sent_ms.extend([took_ms] * self._batch)

    def _consume(self, client: Client) -> None:
        channel = client.channel()
        channel.set_prefetch(PREFETCH)
        channel.consume(self._queue)
        self._start.wait(READY_S)
        while not self._stop.is_set():
            event = client.next_event(timeout=0.1)
            if isinstance(event, Delivery):
                (began,) = _TIME.unpack_from(event.payload)
                event.ack()
                self.got_ms.append((time.monotonic_ns() - began) / 1e6)
        channel.close()


def describe(seen: BenchResult) -> str:
    """Format the results for a terminal."""
    rows = [
        (name, figures.messages, figures.per_s, figures.p50_ms, figures.p99_ms)
        for name, figures in (("published", seen.published), ("delivered", seen.delivered))
    ]
    return table(("", "MESSAGES", "PER SECOND", "P50 MS", "P99 MS"), rows)
