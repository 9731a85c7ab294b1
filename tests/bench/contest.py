"""Two ways of doing the same, timed in turns, so that the machine's mood falls on both alike."""

from __future__ import annotations

import importlib
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.bench.meter import Latencies
from tests.bench.redis_server import redis_is_here, redis_server
from tests.support.cluster import Cluster


def alternating(
    work: dict[str, Callable[[], None]], rounds: int, calls: int
) -> dict[str, Latencies]:
    """How long each piece of work takes, in rounds that alternate; the first is to warm up."""
    figures = {who: Latencies() for who in work}
    for number in range(rounds + 1):
        for who, each in work.items():
            taken = [timed(each) for _ in range(calls if number else calls // 5)]
            if number:
                figures[who].seconds += taken
    return figures


def timed(work: Callable[[], None]) -> float:
    """Seconds."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def show(figures: dict[str, Latencies]) -> None:
    """A line for each."""
    for who, seen in figures.items():
        cells = "  ".join(
            f"p{percent} {seen.percentile_ms(percent):8.2f} ms" for percent in (50, 99)
        )
        print(f"  {who:<54}{cells}  of {len(seen.seconds):,}", flush=True)


@contextmanager
def beside_redis(name: str) -> Iterator[tuple[Cluster, str | None]]:
    """Three nodes, ready, and the URL of a Redis that syncs each write; None where there is none.

    name: of what is measured, for the temporary folder.
    """
    with tempfile.TemporaryDirectory(prefix=f"raftmq-{name}-") as place, ExitStack() as stack:
        folder = Path(place)
        cluster = stack.enter_context(Cluster(folder, shards=8))
        cluster.wait_ready()
        url = None
        if redis_is_here():
            url = stack.enter_context(redis_server(folder / "redis", durable=True))
        else:
            print("no redis-server or no package redis: RaftMQ alone is measured", flush=True)
        yield cluster, url


@contextmanager
def redis_client(url: str | None, **options: Any) -> Iterator[Any]:
    """None when there is no server. options: as redis-py has them."""
    if url is None:
        yield None
        return
    # By name: there may be no such package, and nobody needs its types.
    client = importlib.import_module("redis").Redis.from_url(url, **options)
    try:
        yield client
    finally:
        client.close()
