"""Helpers that time competing implementations alternately, so that noise affects them equally."""

import importlib
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.meter import Latencies
from benchmarks.redis_server import redis_is_installed, redis_server
from tests.support.cluster import Cluster


def alternating(
    work: dict[str, Callable[[], None]], rounds: int, calls: int
) -> dict[str, Latencies]:
    """Time each function in alternating rounds, after one warm-up round."""
    figures = {who: Latencies() for who in work}
    for number in range(rounds + 1):
        for who, each in work.items():
            taken = [timed(each) for _ in range(calls if number else calls // 5)]
            if number:
                figures[who].seconds += taken
    return figures


def timed(work: Callable[[], None]) -> float:
    """Call `work` and return the elapsed seconds."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def show(figures: dict[str, Latencies]) -> None:
    """Print one line of latency percentiles per contestant."""
    for who, seen in figures.items():
        cells = "  ".join(
            f"p{percent} {seen.percentile_ms(percent):8.2f} ms" for percent in (50, 99)
        )
        print(f"  {who:<54}{cells}  of {len(seen.seconds):,}", flush=True)


@contextmanager
def cluster_and_redis(name: str) -> Iterator[tuple[Cluster, str | None]]:
    """Start a three-node cluster and a Redis server that fsyncs every write.

    Yields the cluster and the Redis URL, which is None if Redis is not installed. `name` is used in
    the name of the temporary directory.
    """
    with tempfile.TemporaryDirectory(prefix=f"raftmq-{name}-") as place, ExitStack() as stack:
        folder = Path(place)
        cluster = stack.enter_context(Cluster(folder, shards=8))
        cluster.wait_ready()
        url = None
        if redis_is_installed():
            url = stack.enter_context(redis_server(folder / "redis", durable=True))
        else:
            print("skipping Redis: redis-server or the redis package is missing", flush=True)
        yield cluster, url


@contextmanager
def redis_client(url: str | None, **options: Any) -> Iterator[Any]:
    """Yield a redis-py client created with `options`, or None if `url` is None."""
    if url is None:
        yield None
        return
    # Imported dynamically because the package is optional and its types are not needed.
    client = importlib.import_module("redis").Redis.from_url(url, **options)
    try:
        yield client
    finally:
        client.close()
