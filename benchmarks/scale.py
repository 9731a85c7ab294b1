"""Measures the idle overhead of a node in a large cluster, simulated in one process.

    python -m benchmarks.scale [--nodes 30] [--shards 1000] [--sessions 100000]

The engines are real, time is virtual, and the network and disks are in memory. Clients open their
sessions and then stay idle. All results are for one node with its share of the shards and clients:
CPU time per second, longest tick, largest frame, and the cost of its status reports. Sockets, disks
and garbage collection are not included. A node that needs more than 100% of a core falls behind.
"""

import argparse
import cProfile
import gc
import pstats
import resource
import time
from collections import Counter
from collections.abc import Callable
from statistics import median
from timeit import repeat

from broker import protocol as p
from broker.server.engine import Engine
from broker.wire.status import encode_cluster, encode_status
from tests.broker.three_nodes import ThreeNodes

TICKS_PER_S = 20
AT_ONCE = 200  #: clients that connect to each node per tick
LOOKS = 100


class LargeCluster(ThreeNodes):
    """Large in-memory cluster that tracks each node's CPU time and traffic."""

    def __init__(self, nodes: int, shards: int, sessions: int) -> None:
        self.busy_s: Counter[str] = Counter()
        self.longest_tick_s = 0.0
        self.frame_bytes: Counter[str] = Counter()
        self.largest_frame = 0
        names = [f"n{number + 1}" for number in range(nodes)]
        super().__init__(nodes=names, shards=shards, sessions_max=sessions + 1)
        self.on_frame = self._weigh

    def reset_statistics(self) -> None:
        """Reset the statistics."""
        self.busy_s.clear()
        self.frame_bytes.clear()
        self.longest_tick_s, self.largest_frame = 0.0, 0

    def _weigh(self, source: str, target: str, frame: bytes) -> bytes:
        self.frame_bytes[source] += len(frame)
        self.largest_frame = max(self.largest_frame, len(frame))
        return frame

    def _tick(self, name: str) -> Callable[[Engine], None]:
        act = super()._tick(name)

        def tick(engine: Engine) -> None:
            began = time.thread_time()
            act(engine)
            self.longest_tick_s = max(self.longest_tick_s, time.thread_time() - began)

        return tick

    def _do(self, name: str, act: Callable[[Engine], None]) -> bool:
        began = time.thread_time()
        try:
            return super()._do(name, act)
        finally:
            self.busy_s[name] += time.thread_time() - began


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--shards", type=int, default=1000)
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--seconds", type=int, default=4, help="virtual time to measure")
    parser.add_argument("--profile", action="store_true", help="print a CPU profile")
    given = parser.parse_args()
    began = time.monotonic()
    cluster = LargeCluster(given.nodes, given.shards, given.sessions)
    cluster.run(10 * TICKS_PER_S)
    print(
        f"{given.nodes} nodes, {given.shards:,} shards: bootstrapped in "
        f"{time.monotonic() - began:.0f} s, {memory_mib():,.0f} MiB",
        flush=True,
    )
    _measure(cluster, given.seconds, profile=False)
    began = time.monotonic()
    _open_sessions(cluster, given.sessions)
    print(
        f"{given.sessions:,} sessions: opened in {time.monotonic() - began:.0f} s, "
        f"{memory_mib():,.0f} MiB",
        flush=True,
    )
    _measure(cluster, given.seconds, profile=given.profile)


def memory_mib() -> float:
    """Return the peak memory usage of all nodes together, in MiB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _open_sessions(cluster: LargeCluster, sessions: int) -> None:
    names = list(cluster.engines)
    for first in range(0, sessions, AT_ONCE * len(names)):
        for number in range(first, min(first + AT_ONCE * len(names), sessions)):
            token = number.to_bytes(16, "big")
            client = {"hostname": f"host{number % 997}", "pid": str(number), "product": "bench"}
            hello = p.Hello(p.VERSION, 0, token, "/", "guest", {}, 0, client)
            cluster.send_as(names[number % len(names)], b"client %d" % number, hello)
        cluster.run(1)
    opened = sum(1 for _ in cluster.engines["n1"].status().sessions)
    assert opened == sessions, f"only {opened} sessions are open"


def _measure(cluster: LargeCluster, seconds: int, *, profile: bool) -> None:
    cluster.reset_statistics()
    gc.collect()
    gc.disable()  # one node would be charged for scanning the memory of all nodes
    profiler = cProfile.Profile()
    if profile:
        profiler.enable()
    cluster.run(seconds * TICKS_PER_S)
    profiler.disable()
    gc.enable()
    ((busiest, most_s),) = cluster.busy_s.most_common(1)
    mean = cluster.busy_s.total() / len(cluster.engines) / seconds
    sent = max(cluster.frame_bytes.values()) / seconds
    print(
        f"  idle: {mean:.1%} of a core, the busiest, {busiest}, {most_s / seconds:.1%}; longest "
        f"tick {cluster.longest_tick_s * 1000:.0f} ms\n"
        f"  to other nodes: {sent / 1000:,.0f} kB/s, largest frame "
        f"{cluster.largest_frame / 1000:,.1f} kB"
    )
    engine = cluster.engines["n1"]
    looks_s = repeat(engine.client_frames, number=1, repeat=LOOKS)
    print(f"  scan for responses, twice per iteration: {median(looks_s) * 1e6:,.0f} µs")
    began = time.thread_time()
    engine.capture_status(lambda _: None)
    print(f"  first step of collecting /status: {(time.thread_time() - began) * 1000:,.0f} ms")
    for what, look in (
        ("/status", lambda: encode_status(engine.status())),
        ("/cluster/members", lambda: encode_cluster(engine.members())),
    ):
        began = time.thread_time()
        page = look()
        print(f"  {what}: {len(page) / 1000:,.0f} kB in {time.thread_time() - began:.3f} s")
    if profile:
        pstats.Stats(profiler).sort_stats("tottime").print_stats(25)


if __name__ == "__main__":
    main()
