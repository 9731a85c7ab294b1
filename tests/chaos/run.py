"""Runs a cluster and lock clients under faults, then checks the recorded history."""

import random
from pathlib import Path

import msgspec

from broker.client import Client
from broker.config import Config
from broker.services.locks.graph import lock_text, party_text
from broker.services.locks.routes import lock_shard
from tests.chaos.faults import Faults
from tests.chaos.histories.check import check
from tests.chaos.judge import history_of
from tests.chaos.locker import Orders
from tests.chaos.log import now_ms
from tests.chaos.processes import Processes
from tests.chaos.report import Report
from tests.chaos.resource import Resource
from tests.support.cluster import Cluster, ClusterError, eventually

DOMAINS = ("", "orders", "stock")
LOCKS_PER_DOMAIN = 4
SHARDS = 4
TTL_S = 2.0
GRACE_S = 60.0
"""Time after the end of the run within which all pending acquires must complete."""
LEFT_S = 30.0
"""Time after which the leases of killed processes must have expired."""


def run(
    directory: Path,
    *,
    seconds: float,
    processes: int,
    clients: int,
    seed: int,
    think_s: float = 0.3,
) -> Report:
    """Run the lock chaos test with `clients` in total, writing logs to `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    resource = Resource(directory / "resource")
    with Cluster(directory, shards=SHARDS) as cluster:
        cluster.wait_ready()
        orders = Orders(
            name="",
            url=cluster.url,
            log="",
            register=str(resource.path),
            seed=seed,
            clients=max(1, clients // processes),
            locks=[(domain, f"l{i}") for domain in DOMAINS for i in range(LOCKS_PER_DOMAIN)],
            semaphores=[(domain, "permits") for domain in DOMAINS],
            ttl_s=TTL_S,
            think_s=think_s,
            end_ms=now_ms() + seconds * 1000,
        )
        lockers = Processes(
            directory,
            "tests.chaos.locker",
            lambda name, log: msgspec.structs.replace(orders, name=name, log=log),
            processes,
            orders.end_ms,
        )
        wrong: list[str] = []
        try:
            faults = Faults(
                cluster,
                _shards(cluster),
                "lockers",
                lockers.living,
                random.Random(seed),
                lambda: wrong.extend(lockers.replace_dead()),
            )
            faults.run(orders.end_ms)
            wrong += lockers.await_end(GRACE_S, lambda: holders_and_waiters(cluster))
            wrong += _left(cluster)
        finally:
            lockers.kill()
    resource.close()
    history, recorders = history_of(lockers.logs, resource.register.writes)
    verdict = check(history)
    wrong += [f"{rule}: {text}" for each in recorders for rule, text in each.faults]
    wrong += [f"{rule}: {text}" for rule, text in (*resource.register.lost, *verdict.objections)]
    counts = processes * orders.clients
    return Report(seconds, processes, counts, faults.counts, history, verdict, wrong)


def _shards(cluster: Cluster) -> list[int]:
    config = Config(node_id="n1", shards=cluster.shards)
    return sorted({lock_shard("/", domain, config) for domain in DOMAINS})


def holders_and_waiters(cluster: Cluster) -> list[str]:
    """Describe each lock holder and waiter, one per line."""
    with Client(cluster.url) as client:
        views = list(client.locks.all())
    lines = []
    for view in views:
        lock = f"{lock_text(view.domain, view.name)} ({view.mode})"
        lines += [
            f"{lock}: held by {party_text(each.by)} for {each.held_ms} ms" for each in view.holders
        ]
        lines += [
            f"{lock}: awaited ({each.mode}) by {party_text(each.by)} for {each.waited_ms} ms"
            for each in view.waiters
        ]
    return lines


def _left(cluster: Cluster) -> list[str]:
    """Return a violation if locks are still held or awaited after all clients exited."""
    cluster.wait_ready(60.0)
    with Client(cluster.url) as client:

        def gone() -> bool:
            return not client.locks.list().locks

        try:
            eventually(gone, LEFT_S, "no locks are left")
        except ClusterError as error:
            return [f"leaks: {error}: {client.locks.list()}"]
    return []
