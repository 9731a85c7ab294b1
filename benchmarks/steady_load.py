"""Light load that uses every service and whose data expires within a minute.

Every task, result, lock, cache key, temporary client and temporary queue has a unique name, so any
leak accumulates. Only the task history is expected to grow.
"""

import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.results_app import application
from benchmarks.workers import APPLICATION, WAIT_S, Version, worker
from broker.client import Client, Delivery, Outcome
from tests.support.cluster import ROOT, Cluster, ClusterNode

KEPT_S = 60
STEPS_PER_S = 4
TASKS = 8
"""Number of tasks per step."""
VISIT_EACH = 2
"""Interval in steps, as are the following `*_EACH` constants."""
FAILS_EACH = 10
METRICS_EACH = 15
PAGE_EACH = 60
PAGE = ("/status", "/overview", "/queues", "/sessions", "/history/failures", "/history/numbers")
TEXT = "x" * 1024
DESCRIBED = (
    f"Every second, a Celery worker runs {STEPS_PER_S * TASKS} tasks of 1 KiB whose results expire "
    f"after {KEPT_S} s, a client uses {STEPS_PER_S} new locks and cache keys, and "
    f"{STEPS_PER_S / VISIT_EACH:g} short-lived clients connect with their own queues. `/metrics` "
    "and the dashboard's routes are polled."
)


class SteadyLoad:
    """Load generator whose `step` method must be called `STEPS_PER_S` times per second."""

    def __init__(self, cluster: Cluster, client: Client, tasks: Version) -> None:
        self._cluster, self._client, self._tasks = cluster, client, tasks
        self._cache = client.cache("prices")
        self.steps = 0

    def step(self) -> None:
        """Run one step's worth of work and wait for it to finish."""
        self.steps += 1
        nodes = self._cluster.nodes
        self._run_tasks()
        with self._client.lock(_name("order")):
            self._cache.put(key := _name("price"), TEXT[:100], ttl=KEPT_S)
            assert self._cache.get(key) == TEXT[:100]
        if self.steps % VISIT_EACH == 0:
            visit(self._cluster.url_of(nodes[self.steps // VISIT_EACH % len(nodes)]))
        for node in nodes if self.steps % METRICS_EACH == 0 else ():
            _get(node, "/metrics")
        for path in PAGE if self.steps % PAGE_EACH == 0 else ():
            _get(nodes[self.steps // PAGE_EACH % len(nodes)], path)

    def _run_tasks(self) -> None:
        add, queue = self._tasks.app.tasks["results.add"], self._tasks.queue
        results = [
            add.apply_async((TEXT, "!"), queue=queue, headers=_only_once()) for _ in range(TASKS)
        ]
        assert all(result.get(timeout=WAIT_S) == f"{TEXT}!" for result in results)
        if self.steps % FAILS_EACH == 0:
            failed = add.apply_async((TEXT, self.steps), queue=queue)
            assert isinstance(failed.get(timeout=WAIT_S, propagate=False), TypeError)


def visit(url: str) -> None:
    """Connect, pass a message through a durable and an exclusive queue, and disconnect."""
    with Client(url, timeout=WAIT_S) as visitor:
        channel = visitor.channel()
        durable, replies = _name("work"), _name("replies")
        visitor.declare_queue(durable)
        visitor.declare_queue(replies, exclusive=True)
        for queue in (durable, replies):
            channel.consume(queue)
            visitor.publish(TEXT.encode(), routing_key=queue)
            delivery = visitor.next_event(WAIT_S)
            assert isinstance(delivery, Delivery), delivery
            channel.settle([delivery], Outcome.ACK)
        visitor.delete_queue(durable)


def _name(kind: str) -> str:
    return f"{kind}-{uuid.uuid4()}"


def _only_once() -> dict[str, object]:
    return {"x-deduplication-id": _name("once"), "x-deduplication-window": 1000 * KEPT_S}


def _get(node: ClusterNode, path: str) -> None:
    status, body = node.http(path, WAIT_S)
    assert status == 200, f"{path} of {node.id}: {status} {body[:200]!r}"


@contextmanager
def steady_load(cluster: Cluster, folder: Path) -> Iterator[SteadyLoad]:
    """Start a worker in `folder` and yield a load generator that uses it."""
    shutil.copy(APPLICATION, folder)
    with (
        application(cluster.url, kept_s=KEPT_S) as app,
        worker(app, folder, ROOT, "solo", late=True) as tasks,
        Client(cluster.url, timeout=WAIT_S) as client,
    ):
        yield SteadyLoad(cluster, client, tasks)
