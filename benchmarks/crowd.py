"""`make bench-crowd`: measures the reconnect storm after a node with many clients is killed.

    all clients connect --> each receives a message --> kill -9 --> all reconnect

The killed node leads shard 0, so the other two must also elect a leader. The clients are real, use
the default timeouts and run in a few processes. With `--tls`, security is enabled and each client
logs in with a user name and password.

On two cores, some runs with 2,000 clients stall, probably because each process then has 500.
"""

import argparse
import contextlib
import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.meter import Meter
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.quiet_cluster import pids_of, quietly_running
from broker.client import Client
from broker.errors import ConnectFailed, DeadlineExceeded
from broker.server.file_limit import raise_limit
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, ClusterError, ClusterNode, die_with_parent

PROCESSES = 4
CONNECTING = 25
"""Concurrent initial connections per process. After the kill, all clients reconnect together."""
QUEUE = "crowd"
USER = "worker"
STEP_S = 180.0
"""Time limit for all clients to connect, and again for all of them to reconnect."""
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class StormResult:
    """Result of one run. CPU times are in ms per client, for all nodes or for the client itself."""

    clients: int
    tls: bool
    connect_s: float  #: time until every client had a session and a message
    connects_failed: int  #: attempts that reached `connect_timeout` and were retried
    connect_node_ms: float
    connect_client_ms: float
    served_s: float  #: time from the kill until every client had recovered or failed
    sessions_lost: int
    returned: int  #: messages that were requeued
    node_ms: float  #: measured from the kill
    client_ms: float

    def __str__(self) -> str:
        return (
            f"{self.clients:,} clients{' with TLS and passwords' if self.tls else ''}\n"
            f"  all connected after    {self.connect_s:6.1f} s   CPU for each: nodes "
            f"{self.connect_node_ms:.2f} ms, client {self.connect_client_ms:.2f} ms; "
            f"{self.connects_failed:,} connects timed out\n"
            f"  all reconnected after  {self.served_s:6.1f} s   CPU for each: nodes "
            f"{self.node_ms:.2f} ms, client {self.client_ms:.2f} ms; "
            f"{self.sessions_lost:,} sessions lost, {self.returned:,} messages requeued"
        )


def measure(clients: int, tls: bool = False) -> StormResult:
    """Start a cluster, connect `clients` clients to one node, and kill that node."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-crowd-")))
        trust = Authority(folder / "ca").issue("nodes", "127.0.0.1") if tls else None
        cluster = Cluster(folder, shards=8, settings=secured_by(trust) if trust else None)
        stack.enter_context(quietly_running(cluster))

        def url(user: str, node: ClusterNode) -> str:
            if trust is None:
                return cluster.url_of(node)
            return f"raftmqs://{user}:{PASSWORD}@{node.address}//?ca={trust.ca}"

        victim = cluster.leader_of(0)
        with Client(url("admin", victim), connect_timeout=STEP_S) as admin:
            if tls:
                admin.add_user(USER, {"*": "app"}, PASSWORD)
            admin.declare_queue(QUEUE)
            for _ in range(clients):
                admin.publish_nowait(b"task", routing_key=QUEUE)
            admin.flush()
        pids, pipes = stack.enter_context(_processes(url(USER, victim), clients))
        with Meter(pids_of(cluster)) as nodes_before, Meter(pids) as clients_before:
            failed = _ask_all(pipes)
        survivors = [p for p in pids_of(cluster) if victim.process and p != victim.process.pid]
        with Meter(survivors) as nodes, Meter(pids) as moved:
            cluster.kill(victim)
            lost = _ask_all(pipes)
        each = 1000 / clients
        return StormResult(
            clients=clients,
            tls=tls,
            connect_s=nodes_before.seconds,
            connects_failed=failed,
            connect_node_ms=nodes_before.server_cpu_s * each,
            connect_client_ms=clients_before.server_cpu_s * each,
            served_s=nodes.seconds,
            sessions_lost=lost,
            returned=cluster.queue(QUEUE, timeout_s=STEP_S).ready,
            node_ms=nodes.server_cpu_s * each,
            client_ms=moved.server_cpu_s * each,
        )


@contextlib.contextmanager
def _processes(url: str, clients: int) -> Iterator[tuple[list[int], list[Connection]]]:
    """Start the client processes and yield their process IDs and control pipes."""
    context, pipes, started = multiprocessing.get_context("spawn"), [], []
    try:
        for number in range(min(PROCESSES, clients)):
            near, far = context.Pipe()
            share = len(range(number, clients, PROCESSES))
            process = context.Process(target=_run_clients, args=(url, share, far))
            process.start()
            far.close()
            started.append(process)
            pipes.append(near)
        _ask_all(pipes)  # wait for startup, so that imports are not timed
        yield [process.pid for process in started if process.pid], pipes
    finally:
        for process in started:
            process.kill()
            process.join()


def _ask_all(pipes: list[Connection]) -> int:
    """Tell each process to run its next step, and return the sum of their counts."""
    for pipe in pipes:
        pipe.send(None)
    ends = time.monotonic() + STEP_S
    if not all(pipe.poll(max(0.0, ends - time.monotonic())) for pipe in pipes):
        raise ClusterError(f"the clients were not done within {STEP_S:g} s")
    return sum(pipe.recv() for pipe in pipes)


def _run_clients(url: str, count: int, pipe: Connection) -> None:
    """Run the clients of one process, advancing one step per message on the pipe."""
    die_with_parent()
    raise_limit()
    clients = [Client(url) for _ in range(count)]
    pipe.recv()
    pipe.send(0)
    pipe.recv()
    with ThreadPoolExecutor(CONNECTING) as threads:
        failed = sum(threads.map(_take_message, clients))
    first_nodes = [client.node for client in clients]
    pipe.send(failed)
    pipe.recv()
    for client, node in zip(clients, first_nodes, strict=True):
        while not _has_reconnected(client, node):
            time.sleep(POLL_S)
    pipe.send(sum(client.error is not None for client in clients))
    pipe.recv()  # keep the messages in flight until the process is killed


def _take_message(client: Client) -> int:
    """Connect and wait for a message. Return the number of failed connection attempts."""
    failed = 0
    while not client.is_open:
        try:
            client.open()
        except ConnectFailed, DeadlineExceeded:
            failed += 1
    channel = client.channel()
    channel.set_prefetch(1)
    channel.consume(QUEUE, timeout=STEP_S)
    assert client.next_event(STEP_S) is not None
    return failed


def _has_reconnected(client: Client, first_node: str) -> bool:
    """Return whether the client has fully recovered on another node, or has failed."""
    if client.error is not None:
        return True
    return client.node != first_node and client.is_linked and not client.io_thread().core.unanswered


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description="Measure a reconnect storm after a node failure.")
    parser.add_argument(
        "--clients", type=int, default=1000, help="number of clients (default: 1000)"
    )
    parser.add_argument("--tls", action="store_true", help="with TLS, users and passwords")
    arguments = parser.parse_args()
    if arguments.clients < 1:
        parser.error(f"--clients is {arguments.clients}; it must be 1 or more")
    run_optimized()
    print(describe_python())
    print(measure(arguments.clients, arguments.tls))


if __name__ == "__main__":
    main()
