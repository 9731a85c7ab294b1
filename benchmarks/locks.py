"""`make bench-locks`: measures locks on three real nodes, and redis-py's if Redis is installed.

    python -m benchmarks.locks [--only pairs,handover,crowd,deadlock] [--rounds 3]

    pairs      one client acquires and releases an uncontended lock
    handover   time from a release to the next acquisition, with eight competing processes
    crowd      like pairs, with 100,000 held locks and 10,000 waiters; also shows their cost
    deadlock   time from the call that completes a cycle until a waiter is rejected

Redis needs `redis-server` on the PATH and the `redis` package. It runs as one server with
`appendfsync always`, while RaftMQ fsyncs on a majority of three nodes. Rounds alternate.
"""

import argparse
import multiprocessing
import os
import statistics
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

from benchmarks.alternation import alternating, cluster_and_redis, redis_client, show
from benchmarks.depth import memory
from benchmarks.meter import Latencies, process_cpu_s
from broker.client import Client
from broker.client.session.calls import Call
from broker.config import Config
from broker.errors import Deadlock
from broker.protocol import AcquireLock, AnyOperation, OpenLease
from broker.services.locks.routes import lock_shard
from tests.support.cluster import Cluster

PARTS = ("pairs", "handover", "crowd", "deadlock")
CONTENDERS = 8
HELD_S = 0.002
"""Time for which a contender holds the lock."""
LEASE = 1 << 40
LEASE_MS = 3_600_000
AT_ONCE = 2_000
WAIT_S = 120.0
POLL_S = 0.001
"""Short polling interval for redis-py's lock, measured in addition to its default of 0.1 s."""


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.locks", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--only", default=",".join(PARTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=500, help="acquisitions per round")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of a handover round")
    parser.add_argument("--held", type=int, default=100_000)
    parser.add_argument("--waiting", type=int, default=10_000)
    parser.add_argument("--circles", type=int, default=10, help="deadlocks of each size per round")
    given = parser.parse_args()
    parts = given.only.split(",")
    if unknown := set(parts) - set(PARTS):
        parser.error(f"--only: no such part: {', '.join(sorted(unknown))}")
    with cluster_and_redis("locks") as (cluster, url):
        if "pairs" in parts:
            _pairs(cluster, url, given.rounds, given.calls)
        if "handover" in parts:
            _handover(cluster, url, given.rounds, given.seconds)
        if "deadlock" in parts:
            _deadlocks(cluster, given.rounds, given.circles)
        if "crowd" in parts:
            _many_locks(cluster, given.held, given.waiting, given.rounds, given.calls)
        print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


# --- one client ---------------------------------------------------------------------------


def _pairs(cluster: Cluster, redis_url: str | None, rounds: int, calls: int) -> None:
    with Client(cluster.url) as client, redis_client(redis_url) as redis:
        contestants = {
            "RaftMQ, 3 nodes": raftmq_pair(client, "pair"),
            "RaftMQ, waiting until it is free": raftmq_pair(client, "confirmed", confirm=True),
        }
        if redis is not None:
            contestants["Redis, fsync always"] = redis_pair(redis)
        figures = alternating(contestants, rounds, calls)
    print(f"\nuncontended acquire and release: {rounds} rounds of {calls}")
    show(figures)


def raftmq_pair(
    client: Client, name: str, domain: str = "", *, confirm: bool = False
) -> Callable[[], None]:
    """Return a function that acquires and releases a RaftMQ lock."""
    lock = client.lock(name, ttl=30.0, domain=domain, confirm=confirm)

    def pair() -> None:
        lock.acquire()
        lock.release()

    return pair


def redis_pair(redis: Any) -> Callable[[], None]:
    """Return a function that acquires and releases a redis-py lock."""
    lock = redis.lock("pair", timeout=30.0)

    def pair() -> None:
        assert lock.acquire()
        lock.release()

    return pair


# --- many clients -------------------------------------------------------------------------


def _handover(cluster: Cluster, redis_url: str | None, rounds: int, seconds: float) -> None:
    contestants: dict[str, tuple[str, float]] = {"RaftMQ, 3 nodes": (cluster.url, 0.0)}
    if redis_url is not None:
        contestants["Redis, fsync always, polls every 0.1 s (its default)"] = redis_url, 0.1
        contestants["Redis, fsync always, polls every 1 ms"] = redis_url, POLL_S
    figures = {who: Latencies() for who in contestants}
    counts = dict.fromkeys(contestants, 0)
    most = dict.fromkeys(contestants, 0.0)
    for _ in range(rounds):
        for who, (url, poll_s) in contestants.items():
            turns = _contend(url, poll_s, seconds)
            counts[who] += len(turns)
            got = sorted(turns)
            gaps = [after[0] - before[1] for before, after in pairwise(got)]
            assert min(gaps) > 0, "two clients held the lock concurrently"
            figures[who].seconds += gaps
            shares = statistics.multimode(turn[2] for turn in turns)
            most[who] = max(most[who], max(map([t[2] for t in turns].count, shares)) / len(turns))
    print(f"\nfrom a release to the next holder, {CONTENDERS} processes, held for 2 ms each time")
    show(figures)
    for who in contestants:
        share = f"the busiest process got {100 * most[who]:.0f}% of them"
        print(f"  {who}: {counts[who] / rounds / seconds:,.0f} grants per second, {share}")


def _contend(url: str, poll_s: float, seconds: float) -> list[tuple[float, float, int]]:
    """Run the contenders and return (acquire time, release time, contender) for each hold."""
    context = multiprocessing.get_context("spawn")
    results: Any = context.Queue()
    ready: Any = context.Barrier(CONTENDERS)
    workers = [
        context.Process(target=contender, args=(url, poll_s, seconds, number, ready, results))
        for number in range(CONTENDERS)
    ]
    for worker in workers:
        worker.start()
    turns = [turn for _ in workers for turn in results.get(timeout=WAIT_S)]
    for worker in workers:
        worker.join(WAIT_S)
    return turns


def contender(
    url: str, poll_s: float, seconds: float, number: int, ready: Any, results: Any
) -> None:
    """Repeatedly acquire and release the contended lock in a child process."""
    turns: list[tuple[float, float, int]] = []
    with ExitStack() as stack:
        lock: Any
        if url.startswith("redis:"):
            redis = stack.enter_context(redis_client(url))
            assert redis is not None
            lock = redis.lock("contended", timeout=30.0, sleep=poll_s)
        else:
            lock = stack.enter_context(Client(url)).lock("contended", ttl=30.0)
        lock.acquire()  # warm up: connect and open the lease
        lock.release()
        ready.wait(WAIT_S)
        ends = time.monotonic() + seconds
        while time.monotonic() < ends:
            lock.acquire()
            acquired = time.monotonic()
            time.sleep(HELD_S)
            called = time.monotonic()
            lock.release()
            turns.append((acquired, called, number))
    results.put(turns)


# --- many locks ---------------------------------------------------------------------------


def _many_locks(cluster: Cluster, held: int, waiting: int, rounds: int, calls: int) -> None:
    nodes = cluster.running
    pids = [node.process.pid for node in nodes if node.process is not None]
    with Client(cluster.url) as client, Client(cluster.url, timeout=WAIT_S) as load_client:
        # Machine load varies during the run, so an empty shard is measured as a control.
        pairs = {
            "in the loaded shard": raftmq_pair(client, "beside"),
            "in another shard": raftmq_pair(client, "beside", _elsewhere(cluster.shards)),
        }
        empty = alternating(pairs, rounds, calls)
        before = memory(nodes).anonymous
        _all(load_client, [lambda seq: OpenLease(seq, "", LEASE, LEASE_MS)])
        took_s, cpu_us = _acquired(load_client, pids, held, lambda n: (f"held-{n:07}", 1))
        after_held = memory(nodes).anonymous
        print(f"\n{held:,} locks: {held / took_s:,.0f}/s, {cpu_us:.0f} us of all nodes each")
        print(f"  memory of a node (RssAnon): {before:.0f} -> {after_held:.0f} MiB, ", end="")
        print(f"{(after_held - before) * 2**20 / held:,.0f} bytes per lock")
        # Queue ten waiters, each with its own agent, on some of the held locks.
        took_s, cpu_us = _acquired(
            load_client, pids, waiting, lambda n: (f"held-{n // 10:07}", 2 + n), done=False
        )
        after_waits = memory(nodes).anonymous
        print(f"{waiting:,} waits: {waiting / took_s:,.0f}/s, {cpu_us:.0f} us each; ", end="")
        print(f"{(after_waits - after_held) * 2**20 / waiting:,.0f} bytes per waiter")
        full = alternating(pairs, rounds, calls)
    print(f"acquire and release, without and with {held:,} locks and {waiting:,} waits")
    show({f"empty, {who}": seen for who, seen in empty.items()})
    show({f"full, {who}": seen for who, seen in full.items()})
    here, there = pairs
    ratios = [
        seen[here].percentile_ms(50) / seen[there].percentile_ms(50) for seen in (empty, full)
    ]
    print(f"  medians here / elsewhere: empty {ratios[0]:.2f}, full {ratios[1]:.2f}")


def _elsewhere(shards: int) -> str:
    """Return a lock domain on a different shard than the default domain."""
    config = Config(shards=shards)
    usual = lock_shard("/", "", config)
    names = (f"elsewhere-{number}" for number in range(1000))
    return next(name for name in names if lock_shard("/", name, config) != usual)


def _acquired(
    client: Client,
    pids: list[int],
    count: int,
    place: Callable[[int], tuple[str, int]],
    *,
    done: bool = True,
) -> tuple[float, float]:
    """Request `count` locks and return (elapsed seconds, node CPU µs per request).

    If `done` is true, every request must be granted; otherwise, every request must be queued.
    """
    cpu_s, began = sum(map(process_cpu_s, pids)), time.monotonic()
    for start in range(0, count, AT_ONCE):
        wishes = [_acquire_builder(*place(n)) for n in range(start, min(count, start + AT_ONCE))]
        for outcome, *_ in _all(client, wishes):
            assert outcome == (0 if done else 1), outcome
    took_s = time.monotonic() - began
    return took_s, 1e6 * (sum(map(process_cpu_s, pids)) - cpu_s) / count


def _acquire_builder(name: str, agent: int) -> Callable[[int], AnyOperation]:
    return lambda seq: AcquireLock(seq, "", LEASE, name, 1, 0, agent, -1)


def _all(client: Client, builds: list[Callable[[int], AnyOperation]]) -> list[Any]:
    """Send the operations without waiting between them, and return their responses."""
    engine = client.io_thread()
    calls = []
    for build in builds:
        call = Call()
        engine.submit(engine.core.request, call, build)
        calls.append(call)
    return [engine.wait(call, WAIT_S) for call in calls]


# --- deadlocks ----------------------------------------------------------------------------


def _deadlocks(cluster: Cluster, rounds: int, circles: int) -> None:
    sizes = range(2, 11)
    figures = {f"{size} sessions": Latencies() for size in sizes}
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(cluster.url)) for _ in range(max(sizes))]
        for _ in range(rounds):
            for size in sizes:
                taken = [_time_deadlock(clients[:size], number) for number in range(circles)]
                figures[f"{size} sessions"].seconds += taken
    print("\nfrom the call that completes a deadlock cycle until a waiter is rejected")
    show(figures)


def _time_deadlock(clients: list[Client], number: int) -> float:
    size = len(clients)
    refused = threading.Event()
    told: list[float] = []
    mine = [client.lock(f"circle-{at}", owner=1) for at, client in enumerate(clients)]
    for lock in mine:
        lock.acquire()

    def want(at: int) -> None:
        # Once the victim releases its lock, all other owners acquire theirs.
        other = clients[at].lock(f"circle-{(at + 1) % size}", owner=1)
        try:
            other.acquire()
        except Deadlock:
            told.append(time.monotonic())
            refused.set()
            mine[at].release()
        else:
            other.release()
            mine[at].release()

    threads = [threading.Thread(target=want, args=(at,)) for at in range(size)]
    for thread in threads[:-1]:
        thread.start()
    while clients[0].locks.waits("").edges[size - 2 :] == []:
        time.sleep(0.002)
    began = time.monotonic()
    threads[-1].start()
    assert refused.wait(WAIT_S), "no deadlock was reported"
    for thread in threads:
        thread.join(WAIT_S)
    assert len(told) == 1, "expected exactly one deadlock victim"
    return told[0] - began


if __name__ == "__main__":
    main()
