"""`make bench-churn`: measures a cluster with many connections that are killed and replaced.

    connect --> idle --> kill and replace --> the killed sessions expire --> HTTP requests

The connections are light clients in a few processes, spread over three nodes with default settings.
Like a real client, each sends a PING every second. Each stores a result, and one in five also
subscribes to a queue. The benchmark fails if a node drops or rejects a connection, or if a killed
session does not expire.
"""

import argparse
import contextlib
import itertools
import math
import multiprocessing
import random
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.depth import memory
from benchmarks.light_client import LightConnection, LoadError
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.probe import probed, time_pages
from benchmarks.quiet_cluster import quietly_running
from benchmarks.timed_cluster import TimedCluster
from broker import protocol as p
from broker.client import Client
from broker.server.file_limit import raise_limit
from broker.wire.zmtp import PING
from tests.support.cluster import die_with_parent, eventually

PROCESSES = 2
CONNECTING_MAX = 200
"""Connections per process that may be waiting for their session during the initial connect."""
QUEUE = "idle"
CONSUMER_SHARE = 0.2
IDLE_S = 5.0
EXPIRY_S = 40.0
OPEN_S_MAX = 10.0
STEP_S = 0.02


class ClientGroup:
    """The connections of one process. To save CPU time, an open one is read once per second."""

    def __init__(self, addresses: list[str]) -> None:
        self._addresses = itertools.cycle(addresses)
        self._open: deque[LightConnection] = deque()  #: in the order of their next PING
        self._opening: dict[LightConnection, float] = {}  #: with the time of the connect
        self._pinged_at = time.monotonic()

    def grow(self, size: int) -> int:
        """Open connections until there are `size`, and return their number."""
        while len(self._open) < size:
            for _ in range(min(CONNECTING_MAX, size - len(self._open)) - len(self._opening)):
                self._connect()
            self.serve()
        return size

    def churn(self, rate: float, seconds: float) -> int:
        """Kill and replace `rate` random connections per second, and return their number."""
        began, killed = time.monotonic(), 0
        while (passed_s := time.monotonic() - began) < seconds or self._opening:
            while killed < rate * min(passed_s, seconds) and self._open:
                place = random.randrange(len(self._open))
                self._open[place].socket.close()
                del self._open[place]
                self._connect()
                killed += 1
            self.serve()
        return killed

    def serve(self) -> None:
        """Handle the responses, and send the PINGs that are due."""
        time.sleep(STEP_S)
        now = time.monotonic()
        for each, since in list(self._opening.items()):
            _receive(each)
            if each.welcome is not None:
                del self._opening[each]
                self._open.append(each)
                each.send(p.PutResult(each.seq, f"result-{each.welcome.session}", b"1", 60_000))
                if random.random() < CONSUMER_SHARE:
                    each.send(p.Consume(each.seq, 1, QUEUE, 1))
            elif now - since > OPEN_S_MAX:
                raise LoadError(f"a session was not opened within {OPEN_S_MAX:g} s")
        for _ in range(math.ceil(len(self._open) * min(1.0, now - self._pinged_at))):
            _receive(self._open[0])
            self._open[0].socket.send(PING)
            self._open.rotate(-1)
        self._pinged_at = now

    def _connect(self) -> None:
        self._opening[LightConnection(next(self._addresses), "bench")] = time.monotonic()


def _receive(connection: LightConnection) -> None:
    with contextlib.suppress(BlockingIOError):
        connection.receive()


def _run_group(addresses: list[str], pipe: Connection) -> None:
    """Serve one process's connections, and call the `ClientGroup` methods that the pipe names."""
    die_with_parent()
    raise_limit()
    group = ClientGroup(addresses)
    while True:
        group.serve()
        if pipe.poll():
            method, *arguments = pipe.recv()
            pipe.send(method(group, *arguments))


@contextlib.contextmanager
def _groups(addresses: list[str]) -> Iterator[Callable[..., int]]:
    """Start the processes, and yield a function that sums a method's results from each."""
    context, pipes = multiprocessing.get_context("spawn"), []

    def call(*request: object) -> int:
        for pipe in pipes:
            pipe.send(request)
        return sum(pipe.recv() for pipe in pipes)

    with contextlib.ExitStack() as stack:
        for _ in range(PROCESSES):
            near, far = context.Pipe()
            process = context.Process(target=_run_group, args=(addresses, far))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            far.close()
            pipes.append(near)
        call(ClientGroup.grow, 0)  # wait for startup, so that imports are not timed
        yield call


def measure(cluster: TimedCluster, connections: int, rate: float, seconds: float) -> None:
    """Run the phases and print their measurements."""

    def total(metric: str) -> float:
        return sum(node.metric(metric) for node in cluster.nodes)

    with Client(cluster.url) as client:
        client.declare_queue(QUEUE)
    empty_mb = memory(cluster.running).anonymous
    with _groups([node.address for node in cluster.nodes]) as call:
        with probed(cluster, f"opening {connections:,} connections"):
            call(ClientGroup.grow, connections // PROCESSES)
        with probed(cluster, "idle"):
            call(ClientGroup.churn, 0, IDLE_S)
        with probed(cluster, f"killing and replacing {rate:g} per second"):
            killed = call(ClientGroup.churn, rate / PROCESSES, seconds)
        used_mb = memory(cluster.running).anonymous
        print(f"private memory of a node: {used_mb:.0f} MiB, up from {empty_mb:.0f} MiB")
        with probed(cluster, f"expiring the last of {killed:,} killed sessions"):
            time.sleep(7.0)  # a scrape is expensive, so wait out the grace period before polling
            eventually(lambda: total("raftmq_sessions_expired_total") == killed, EXPIRY_S, "expiry")
        with probed(cluster, "HTTP requests"):
            time_pages(cluster, "/metrics", "/overview", "/status")
        call(ClientGroup.churn, 0, 0.0)  # fails if a process has lost a connection


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.churn", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--connections", type=int, default=25_000)
    parser.add_argument("--kills", type=float, default=200, help="per second")
    parser.add_argument("--seconds", type=float, default=60, help="duration of the kills")
    given = parser.parse_args()
    if given.connections < PROCESSES or given.kills <= 0 or given.seconds <= 0:
        parser.error(f"--connections must be at least {PROCESSES}, and the other values positive")
    run_optimized()
    print(describe_python())
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-churn-") as folder,
        quietly_running(TimedCluster(Path(folder), shards=8)) as cluster,
    ):
        measure(cluster, given.connections, given.kills, given.seconds)


if __name__ == "__main__":
    main()
