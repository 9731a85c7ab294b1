"""`make bench-cache`: measures the cache on three real nodes, and Redis if it is installed.

    python -m benchmarks.cache [--only hits,calls,told,counter,...] [--rounds 3]

    hits      local cache hits, compared with redis-py's client-side cache and a dict
    calls     cache misses and writes, compared with GET and SET on Redis with fsync
    told      time from the start of a write until another process reads the new value
    counter   concurrent increments of one counter from several processes and threads
    sharers   writes to a key that 20 sessions have cached
    silent    writes to a key whose reader is suspended
    trace     hit rate for Zipf-distributed requests, compared with a plain LRU
    keys      node memory used by a million keys

Redis needs `redis-server` on the PATH and the `redis` package. It runs as one server with
`appendfsync always`, while RaftMQ fsyncs on a majority of three nodes. Rounds alternate.
"""

import argparse
import importlib
import multiprocessing
import os
import random
import signal
import statistics
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import accumulate, count
from typing import Any

from benchmarks.alternation import alternating, cluster_and_redis, redis_client, show
from benchmarks.depth import memory
from benchmarks.meter import Latencies
from broker.client import Client
from tests.support.cluster import Cluster

PARTS = ("hits", "calls", "told", "counter", "sharers", "silent", "trace", "keys")
HITS = 20_000
SHARERS = 20
ADDERS, THREADS = 8, 4
ADDED_S = 2.0
VALUE = "x" * 100
WAIT_S = 60.0
AT_ONCE = 2_000


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cache", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--only", default=",".join(PARTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=500, help="calls of each kind per round")
    parser.add_argument("--keys", type=int, default=1_000_000)
    given = parser.parse_args()
    parts = given.only.split(",")
    if unknown := set(parts) - set(PARTS):
        parser.error(f"--only: no such part: {', '.join(sorted(unknown))}")
    with (
        cluster_and_redis("cache") as (cluster, url),
        Client(cluster.url, timeout=WAIT_S) as client,
    ):
        if "hits" in parts:
            _hits(client, url, given.rounds)
        if "calls" in parts:
            _calls(client, url, given.rounds, given.calls)
        if "told" in parts:
            _propagation(client, cluster.url, given.rounds * given.calls // 5)
        if "counter" in parts:
            _counter(client, cluster.url, url, given.rounds)
        if "sharers" in parts:
            _sharers(client, cluster.url, given.calls // 2)
        if "silent" in parts:
            _silent(client, cluster.url, given.rounds)
        if "trace" in parts:
            _trace(client, cluster.url)
        if "keys" in parts:
            _keys(client, cluster, given.keys)
        print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


# --- local hits ---------------------------------------------------------------------------


def _hits(client: Client, redis_url: str | None, rounds: int) -> None:
    cache = client.cache("hits")
    cache.put("key", VALUE)
    there = {"key": VALUE}
    with ExitStack() as stack:
        readers: dict[str, Callable[[str], Any]] = {"RaftMQ": cache.get, "a dict": there.get}
        if redis_url is not None:
            # redis-py requires a newer server than distributions ship, but the features used here
            # are older.
            connections = importlib.import_module("redis.connection")
            connections.CacheProxyConnection.MIN_ALLOWED_VERSION = "6.0.0"
            config = importlib.import_module("redis.cache").CacheConfig()
            near = redis_client(redis_url, protocol=3, cache_config=config)
            redis = stack.enter_context(near)
            redis.set("key", VALUE)
            readers["redis-py's client-side cache"] = redis.get
        taken: dict[str, list[int]] = {who: [] for who in readers}
        for _ in range(rounds + 1):
            for who, get in readers.items():
                get("key")
                taken[who] += [_hit_ns(get) for _ in range(HITS)]
    print(f"\nlocal cache hits: {rounds + 1} rounds of {HITS:,}")
    for who, each in taken.items():
        p50, p99 = (statistics.quantiles(each, n=100)[at - 1] / 1e3 for at in (50, 99))
        print(f"  {who:<54}p50 {p50:8.2f} us  p99 {p99:8.2f} us", flush=True)


def _hit_ns(get: Callable[[str], Any]) -> int:
    start = time.perf_counter_ns()
    get("key")
    return time.perf_counter_ns() - start


# --- misses and writes --------------------------------------------------------------------


def _calls(client: Client, redis_url: str | None, rounds: int, calls: int) -> None:
    cache, numbers = client.cache("calls"), count()
    cache.put_many({f"there-{number}": VALUE for number in range((rounds + 2) * calls)})
    reads: dict[str, Callable[[], Any]] = {
        "RaftMQ, 3 nodes": lambda: cache.get(f"there-{next(numbers)}")
    }
    writes: dict[str, Callable[[], Any]] = {
        "RaftMQ, 3 nodes": lambda: cache.put(f"new-{next(numbers)}", VALUE)
    }
    with redis_client(redis_url) as redis:
        if redis is not None:
            redis.set("there", VALUE)
            reads["Redis, fsync always"] = lambda: redis.get("there")
            writes["Redis, fsync always"] = lambda: redis.set(f"new-{next(numbers)}", VALUE)
        for what, work in (("a cache miss", reads), ("a write", writes)):
            figures = alternating(work, rounds, calls)
            print(f"\n{what}: {rounds} rounds of {calls}")
            show(figures)


# --- invalidation and contention ----------------------------------------------------------


def reader(url: str, writes: int, ready: Any, seen: Any) -> None:
    """Poll a cached number in a child process and report when each value was first seen."""
    with Client(url, timeout=WAIT_S) as client:
        cache = client.cache("told")
        cache.get("key")
        ready.set()
        last, times = 0, {}
        while last < writes:
            number = cache.get("key", 0)
            if number != last:
                last = times[number] = time.monotonic()
                last = number
            time.sleep(0.0002)  # simulate other work
        seen.put(times)


def _propagation(client: Client, url: str, writes: int) -> None:
    context = multiprocessing.get_context("spawn")
    ready, seen = context.Event(), context.Queue()
    cache = client.cache("told")
    other = context.Process(target=reader, args=(url, writes, ready, seen))
    other.start()
    assert ready.wait(WAIT_S)
    called: dict[int, float] = {}
    returned = Latencies()
    for number in range(1, writes + 1):
        called[number] = time.monotonic()
        cache.put("key", number)
        returned.seconds.append(time.monotonic() - called[number])
        time.sleep(0.002)
    times = seen.get(timeout=WAIT_S)
    other.join(WAIT_S)
    told = Latencies([at - called[number] for number, at in times.items() if number in called])
    print("\nlatency of a write, with a reader in another process")
    show({"until the reader sees the new value": told, "until the write returns": returned})


def adder(url: str, ready: Any, begins: Any, counted: Any) -> None:
    """Increment a shared counter from several threads of a child process."""
    with ExitStack() as stack:
        if url.startswith("redis"):
            redis = stack.enter_context(redis_client(url))
            add = partial(redis.incr, "counter")
        else:
            cache = stack.enter_context(Client(url, timeout=WAIT_S)).cache("counter")
            add = partial(cache.incr, "counter")
        add()
        ready.release()
        assert begins.wait(WAIT_S)
        ends, counts = time.monotonic() + ADDED_S, [0] * THREADS

        def work(place: int) -> None:
            while time.monotonic() < ends:
                add()
                counts[place] += 1

        threads = [threading.Thread(target=work, args=(place,)) for place in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        counted.put(sum(counts))


def _counter(client: Client, url: str, redis_url: str | None, rounds: int) -> None:
    context = multiprocessing.get_context("spawn")
    urls = {"RaftMQ, 3 nodes": url}
    if redis_url is not None:
        urls["Redis, fsync always"] = redis_url
    rates: dict[str, list[float]] = {who: [] for who in urls}
    for _ in range(rounds):
        for who, where in urls.items():
            ready, begins, counted = context.Semaphore(0), context.Event(), context.Queue()
            adders = [
                context.Process(target=adder, args=(where, ready, begins, counted))
                for _ in range(ADDERS)
            ]
            for each in adders:
                each.start()
            for _ in adders:
                assert ready.acquire(timeout=WAIT_S)
            begins.set()
            rates[who].append(sum(counted.get(timeout=WAIT_S) for _ in adders) / ADDED_S)
            for each in adders:
                each.join(WAIT_S)
    print(f"\n{ADDERS} processes with {THREADS} threads each increment one counter")
    for who, found in rates.items():
        print(f"  {who:<54}{statistics.median(found):10,.0f} per second", flush=True)


def _sharers(client: Client, url: str, writes: int) -> None:
    cache, taken = client.cache("shared"), Latencies()
    with ExitStack() as stack:
        readers = [
            stack.enter_context(Client(url, timeout=WAIT_S)).cache("shared") for _ in range(SHARERS)
        ]
        for number in range(writes):
            for each in readers:
                each.get("key")
            start = time.perf_counter()
            cache.put("key", number)
            taken.seconds.append(time.perf_counter() - start)
    print(f"\na write of a key that {SHARERS} other sessions have read since the last one")
    show({"RaftMQ, 3 nodes": taken})


def suspended_reader(url: str, ready: Any) -> None:
    """Keep reading a cached key in a child process, which the parent then suspends."""
    with Client(url, timeout=WAIT_S) as client:
        cache = client.cache("silent")
        while True:
            cache.get("key")
            ready.set()
            time.sleep(0.01)


def _silent(client: Client, url: str, rounds: int) -> None:
    context, taken = multiprocessing.get_context("spawn"), Latencies()
    cache = client.cache("silent")
    for number in range(rounds):
        ready = context.Event()
        other = context.Process(target=suspended_reader, args=(url, ready))
        other.start()
        assert ready.wait(WAIT_S)
        assert other.pid is not None
        os.kill(other.pid, signal.SIGSTOP)
        start = time.perf_counter()
        cache.put("key", number)
        taken.seconds.append(time.perf_counter() - start)
        other.kill()
        other.join(WAIT_S)
    print("\na write of a key whose reader is suspended, with a lease of 2 s")
    show({"RaftMQ, 3 nodes": taken})


# --- capacity -----------------------------------------------------------------------------


def _trace(client: Client, url: str, keys: int = 5_000, requests: int = 60_000) -> None:
    """Measure hit rates with capacity for about 10% of the keys, against an equal-sized LRU."""
    weights = list(accumulate(1 / rank for rank in range(1, keys + 1)))
    asked = random.Random(1).choices(range(keys), cum_weights=weights, k=requests)
    client.cache("filled").put_many({f"k{number}": VALUE for number in range(keys)})
    print(f"\n{requests:,} requests for {keys:,} keys, Zipf-distributed")
    for policy in ("lru", "lfu"):
        with Client(url, timeout=WAIT_S) as other:
            cache = other.cache("filled", capacity_bytes=200_000, policy=policy)
            for number in asked:
                cache.get(f"k{number}")
            stats = cache.stats()
        line = f"  {policy}: {100 * stats.hits / requests:.2f}% hits"
        if policy == "lru":
            line += f"; a plain LRU of {stats.keys} keys: {100 * _plain(asked, stats.keys):.2f}%"
        print(line, flush=True)


def _plain(asked: list[int], room: int) -> float:
    kept: OrderedDict[int, None] = OrderedDict()
    hits = 0
    for number in asked:
        if number in kept:
            hits += 1
            kept.move_to_end(number)
            continue
        kept[number] = None
        if len(kept) > room:
            kept.popitem(last=False)
    return hits / len(asked)


def _keys(client: Client, cluster: Cluster, keys: int) -> None:
    cache = client.cache("many", capacity_bytes=0)
    before, began = memory(cluster.running), time.monotonic()
    for start in range(0, keys, AT_ONCE):
        numbers = range(start, min(keys, start + AT_ONCE))
        cache.put_many({f"customer/{number:09}/profile": VALUE for number in numbers})
    took_s, after = time.monotonic() - began, memory(cluster.running)
    added = (after.anonymous - before.anonymous) * 2**20 / keys
    print(f"\n{keys:,} keys with values of 100 characters, {keys / took_s:,.0f} per second")
    print(f"  node memory: {after.anonymous:.0f} MiB private, {added:,.0f} bytes per key; ", end="")
    print(f"mapped files {after.file:.0f} MiB", flush=True)


if __name__ == "__main__":
    main()
