"""Starts the brokers of a comparison locally and adds those named on the command line."""

import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.alternation import redis_client
from benchmarks.optimized_python import check_same_python
from benchmarks.quiet_cluster import pids_of
from benchmarks.rabbitmq_server import rabbitmq_is_installed, rabbitmq_server
from benchmarks.redis_server import redis_is_installed, redis_server
from benchmarks.workloads import Target
from tests.support.cluster import ROOT, Cluster, ClusterNode

SHARDS = 8

WARM_S = 2.0
"""Warm-up per timed second, so that clients move to their leader after a 1 s heartbeat."""

NODES = {"raftmq-3": 3, "raftmq-1": 1}
REDIS = {"redis-fsync": "fsync always", "redis": "no fsync"}
KINDS = (*NODES, *REDIS, "rabbitmq")


@dataclass(frozen=True, slots=True)
class Peer:
    """One broker in a comparison. The process IDs of an external broker are unknown."""

    name: str
    target: Target
    results: str = ""  #: URL of Celery's result backend; empty if there is none
    result_pids: Sequence[int] = ()  #: the result backend's processes, if it is a separate server
    nodes: Sequence[ClusterNode] = ()  #: RaftMQ's nodes, for their metrics
    code: Path = ROOT  #: checkout that the nodes run, and that the clients should run
    settings: Mapping[str, str] = field(default_factory=dict)  #: the clients' environment


def installed() -> list[str]:
    """Return the kinds of broker that can run on this machine."""
    redis = REDIS if redis_is_installed() else ()
    return [*NODES, *redis, *(["rabbitmq"] if rabbitmq_is_installed() else [])]


def clean_up_on_sigterm() -> None:
    """Exit normally on SIGTERM, because RabbitMQ and worker pools would outlive this process."""

    def stop(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)  # `timeout` sends it twice
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, stop)


@contextmanager
def running(
    folder: Path,
    beside: dict[str, str],
    seconds: float,
    messages: int,
    kinds: Sequence[str] = KINDS,
    checkouts: Mapping[str, Path] | None = None,
) -> Iterator[list[Peer]]:
    """Run the installed brokers among `kinds`, in the order of `KINDS`.

    Args:
        beside: The URLs of external brokers, by name.
        checkouts: The versions of RaftMQ to run, by the suffix of their name. By default this one.
    """
    peers: list[Peer] = []

    def target(url: str, pids: list[int]) -> Target:
        return Target(url, pids, seconds, messages, WARM_S * seconds)

    if not redis_is_installed() and set(kinds) & set(REDIS):
        print("Skipping Redis: it needs redis-server on the PATH and the redis package.")
    has_amqp = rabbitmq_is_installed() or any(url.startswith("amqp") for url in beside.values())
    if "rabbitmq" in kinds and not has_amqp:
        print("Skipping RabbitMQ: it needs rabbitmq-server and epmd on the PATH, or --beside.")
    kinds = [kind for kind in installed() if kind in kinds]
    with ExitStack() as stack:
        for nodes in (NODES[kind] for kind in kinds if kind in NODES):
            for suffix, code in (checkouts or {"": ROOT}).items():
                cluster = _start_raftmq(stack, folder / f"raftmq-{len(peers)}", nodes, code)
                name = f"RaftMQ, {nodes} node{'s' if nodes > 1 else ''}{suffix}"
                url, pids = cluster.url, pids_of(cluster)
                peers.append(Peer(name, target(url, pids), url, nodes=cluster.nodes, code=code))
        for kind in (kind for kind in kinds if kind in REDIS):
            url, pids, version = _start_redis(stack, folder / kind, durable=kind == "redis-fsync")
            peers.append(Peer(f"Redis {version}, {REDIS[kind]}", target(url, pids), url))
        # A separate Redis stores RabbitMQ's results, so that its CPU time can be added to it.
        stored, stored_pids = "", list[int]()
        if redis_is_installed() and ("rabbitmq" in kinds or beside):
            stored, stored_pids, _ = _start_redis(stack, folder / "results", durable=False)
        if "rabbitmq" in kinds:
            url, pids = stack.enter_context(rabbitmq_server(folder / "rabbitmq"))
            name = f"RabbitMQ {_version(url)}, {len(pids)} nodes"
            peers.append(Peer(name, target(url, pids), stored, stored_pids))
        for name, url in beside.items():
            peers.append(Peer(name, target(url, []), url if url.startswith("redis") else stored))
        yield peers


def _start_raftmq(stack: ExitStack, folder: Path, nodes: int, code: Path) -> Cluster:
    cluster = Cluster(folder, nodes, shards=SHARDS, settings={"PYTHONPATH": str(code)})
    stack.callback(_end, cluster)
    cluster.start()
    cluster.wait_ready()
    check_same_python(pids_of(cluster))
    return cluster


def _start_redis(stack: ExitStack, folder: Path, *, durable: bool) -> tuple[str, list[int], str]:
    """Start Redis, and return its URL, process IDs and version."""
    url = stack.enter_context(redis_server(folder, durable=durable))
    with redis_client(url) as redis:
        info = redis.info()
    return url, [info["process_id"]], info["redis_version"]


def _end(cluster: Cluster) -> None:
    for node in cluster.running:
        cluster.terminate(node)


def _version(url: str) -> str:
    with Target(url, [], 0, 0).connect() as connection:
        return str(connection.connection.server_properties["version"])
