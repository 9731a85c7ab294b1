"""Starts the brokers of a comparison locally and adds those named on the command line."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.bench.alternation import redis_client
from tests.bench.optimized_python import check_same_python
from tests.bench.quiet_cluster import pids_of
from tests.bench.rabbitmq_server import rabbitmq_is_installed, rabbitmq_server
from tests.bench.redis_server import redis_is_installed, redis_server
from tests.bench.workloads import Target
from tests.support.cluster import Cluster

SHARDS = 8

WARM_S = 2.0
"""Warm-up per timed second, so that clients move to their leader after a 1 s heartbeat."""


@dataclass(frozen=True, slots=True)
class Peer:
    """One broker in a comparison. The process IDs of an external broker are unknown."""

    name: str
    target: Target
    results: str = ""  #: URL of Celery's result backend; empty if there is none


@contextmanager
def running(
    folder: Path, beside: dict[str, str], seconds: float, messages: int
) -> Iterator[list[Peer]]:
    """Run all available brokers, three-node RaftMQ first. `beside` maps names to external URLs."""
    peers: list[Peer] = []

    def add(name: str, url: str, pids: list[int], results: str) -> None:
        peers.append(Peer(name, Target(url, pids, seconds, messages, WARM_S * seconds), results))

    with ExitStack() as stack:
        for nodes in (3, 1):
            place = folder / f"raftmq-{nodes}"
            cluster = Cluster(place, nodes, shards=SHARDS)
            stack.callback(_end, cluster)
            cluster.start()
            cluster.wait_ready()
            pids = pids_of(cluster)
            check_same_python(pids)
            add(f"RaftMQ, {nodes} node{'s' if nodes > 1 else ''}", cluster.url, pids, cluster.url)
        stored = ""
        if redis_is_installed():
            for what, durable in (("fsync always", True), ("no fsync", False)):
                url = stack.enter_context(
                    redis_server(folder / f"redis-{durable}", durable=durable)
                )
                with redis_client(url) as redis:
                    said = redis.info()
                add(f"Redis {said['redis_version']}, {what}", url, [said["process_id"]], url)
                stored = url
        else:
            print("Skipping Redis: it needs redis-server on the PATH and the redis package.")
        if rabbitmq_is_installed():
            url, pids = stack.enter_context(rabbitmq_server(folder / "rabbitmq"))
            add(f"RabbitMQ {_version(url)}, {len(pids)} nodes", url, pids, stored)
        elif not any(url.startswith("amqp") for url in beside.values()):
            print("Skipping RabbitMQ: it needs rabbitmq-server and epmd on the PATH, or --beside.")
        for name, url in beside.items():
            add(name, url, [], url if url.startswith("redis") else stored)
        yield peers


def _end(cluster: Cluster) -> None:
    for node in cluster.running:
        cluster.terminate(node)


def _version(url: str) -> str:
    with Target(url, [], 0, 0).connect() as connection:
        return str(connection.connection.server_properties["version"])
