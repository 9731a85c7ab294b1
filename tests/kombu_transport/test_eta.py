"""Tests of ETA tasks scheduled in the broker, and of revoking queued tasks."""

import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Queue

from broker.client import Client
from tests.kombu_transport import application
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually

LEAD_S = 5.0  # the default of `eta_lead`
PRECISION_S = LEAD_S / 2
"""Timing tolerance: allows for a busy machine, but detects a missing or doubled lead."""

pytestmark = pytest.mark.slow


@pytest.fixture
def app(triple: Cluster) -> Iterator[Celery]:
    """A client application connected to the three-node cluster."""
    with client_of(triple) as app:
        yield app


def client_of(cluster: Cluster, **options: Any) -> Celery:
    app = Celery("tests", broker=cluster.url, set_as_current=False)
    app.conf.update(task_ignore_result=True, broker_transport_options=options)
    return app


@pytest.fixture
def queue() -> str:
    return f"eta-{uuid.uuid4().hex}"


def worker_of(cluster: Cluster, directory: Path, queue: str, **more: Any) -> Worker:
    more.setdefault("pool", "prefork")
    return Worker(
        cluster.url, directory, queue=queue, application="tests.kombu_transport.application", **more
    )


def send(app: Celery, task: Any, *arguments: Any, queue: str, **options: Any) -> str:
    """Send a task and return its id."""
    return str(app.send_task(task.name, arguments, queue=queue, **options).id)


def scheduled(cluster: Cluster, queue: str) -> int:
    return cluster.queue(queue).scheduled


@pytest.mark.smoke
def test_scheduled_tasks_use_no_worker_memory_or_prefetch_slot(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path
) -> None:
    path = tmp_path / "lines"
    with worker_of(triple, tmp_path, queue, name="eta") as worker:
        worker.wait_ready()
        for number in range(50):
            send(app, application.note, str(path), number, queue=queue, countdown=60)
        send(app, application.note, str(path), 99, queue=queue)
        eventually(lambda: lines_of(path), 10, "the task without an ETA to run")
        asked = app.control.inspect(["eta@test"], timeout=5, limit=1)
        assert asked.scheduled() == {"eta@test": []}
        assert asked.reserved() == {"eta@test": []}
        assert asked.stats()["eta@test"]["prefetch_count"] == 1
        assert scheduled(triple, queue) == 50
        assert [line[0] for line in lines_of(path)] == ["99"]
    with app.connection() as connection:
        connection.default_channel.queue_delete(queue)


@pytest.mark.parametrize(("lead_s", "countdown_s"), [(None, 7.0), (0.0, 2.0)])
@pytest.mark.timing
def test_countdown_task_runs_on_time(
    triple: Cluster,
    queue: str,
    tmp_path: Path,
    lead_s: float | None,
    countdown_s: float,
) -> None:
    """The worker receives the task `eta_lead` seconds early, five by default."""
    path = tmp_path / "lines"
    options = {} if lead_s is None else {"eta_lead": lead_s}
    lead_s = LEAD_S if lead_s is None else lead_s
    with (
        client_of(triple, **options) as app,
        worker_of(triple, tmp_path, queue, name="eta") as worker,
    ):
        worker.wait_ready()
        began = time.time()
        id = send(app, application.note, str(path), 1, queue=queue, countdown=countdown_s)
        assert scheduled(triple, queue) == 1
        eventually(lambda: scheduled(triple, queue) == 0, countdown_s + 5, "the worker to have it")
        handed = time.time() - began
        assert handed == pytest.approx(countdown_s - lead_s, abs=PRECISION_S)
        if lead_s:
            asked = app.control.inspect(["eta@test"], timeout=5, limit=1)
            seen = asked.scheduled()["eta@test"]
            assert [one["request"]["id"] for one in seen] == [id]
        eventually(lambda: lines_of(path), 10, "the task to run")
        ((_, ran, *_),) = lines_of(path)
        assert 0 <= float(ran) - began - countdown_s < PRECISION_S


@pytest.mark.parametrize("kind", ["direct", "topic", "fanout", "headers"])
def test_eta_works_with_every_exchange_type(
    triple: Cluster, app: Celery, queue: str, kind: str
) -> None:
    """Celery's delayed delivery on RabbitMQ doesn't support direct exchanges."""
    with app.connection() as connection:
        channel = connection.default_channel
        exchange = f"{kind}-{queue}"
        channel.exchange_declare(exchange, type=kind, auto_delete=False)
        channel.queue_declare(queue, auto_delete=False)
        channel.queue_bind(queue, exchange, "tasks.#" if kind == "topic" else "tasks.add")
        app.send_task("add", exchange=exchange, routing_key="tasks.add", countdown=60)
        eventually(lambda: scheduled(triple, queue) == 1, 20, "it to be scheduled")
        assert triple.queue(queue).ready == 0
        channel.exchange_delete(exchange)
        assert channel.queue_delete(queue) == 1


def test_woken_task_runs_immediately_despite_eta(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path
) -> None:
    """Other consumers still see the ETA, which `celery migrate` needs to move such tasks."""
    path = tmp_path / "lines"
    seen: list[Any] = []
    with Client(triple.url) as client, app.connection() as connection:
        send(app, application.note, str(path), 1, queue=queue, countdown=3600)
        (message,) = client.browse(queue, "scheduled").messages
        assert client.wake_messages(queue, [message.id]) == 1
        with connection.Consumer(Queue(queue, no_declare=True), on_message=seen.append):
            connection.drain_events(timeout=10)
        assert seen[0].headers["eta"]
        seen[0].requeue()
        with worker_of(triple, tmp_path, queue) as worker:
            worker.wait_ready()
            eventually(lambda: lines_of(path), 10, "the task to run")
        connection.default_channel.queue_delete(queue)


def test_eta_survives_restart_of_all_nodes(tmp_path: Path, queue: str) -> None:
    path = tmp_path / "lines"
    countdown_s = 20.0
    with Cluster(tmp_path) as cluster, client_of(cluster) as app:
        cluster.wait_ready()
        began = time.time()
        for number in range(20):
            send(app, application.note, str(path), number, queue=queue, countdown=countdown_s)
        for node in cluster.nodes:
            cluster.kill(node)
        cluster.start()
        cluster.wait_ready()
        eventually(
            lambda: (seen := cluster.queue(queue)).scheduled + seen.ready == 20, 10, "all messages"
        )
        with worker_of(cluster, tmp_path, queue, name="late", concurrency=2):
            eventually(lambda: len(lines_of(path)) == 20, 40, "all to run")
        assert sorted(int(line[0]) for line in lines_of(path)) == list(range(20)), "each once"
        assert min(float(line[1]) for line in lines_of(path)) >= began + countdown_s


def test_retry_is_scheduled_in_broker(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path
) -> None:
    """The retry inherits the task's deduplication id, but is not dropped as a duplicate."""
    path = tmp_path / "lines"
    headers = {"x-deduplication-id": f"once-{queue}"}
    # With the default lead, the retry would be in the broker for only three seconds.
    settings = {"broker_transport_options": {"eta_lead": 1}}
    with worker_of(triple, tmp_path, queue, name="again", configuration=settings) as worker:
        worker.wait_ready()
        for _ in range(2):
            send(app, application.retry_later, str(path), 1, 8, queue=queue, headers=headers)
        eventually(lambda: scheduled(triple, queue) == 1, 10, "the retry to wait in the broker")
        asked = app.control.inspect(["again@test"], timeout=5, limit=1)
        assert asked.scheduled() == {"again@test": []}
        eventually(lambda: len(lines_of(path)) == 2, 20, "the second attempt")
        (_, first, *_), (_, second, *_) = lines_of(path)
        assert 8 <= float(second) - float(first) < 8 + PRECISION_S
    assert len(lines_of(path)) == 2, "the second task of that id was a duplicate"


# --- revoking -----------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [0, 1])
def test_revoked_task_is_removed_from_broker(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path, workers: int
) -> None:
    """Covers scheduled and ready tasks, revoked individually and as a list."""
    path = tmp_path / "lines"
    other = worker_of(triple, tmp_path, f"other-{queue}", name="other")
    if workers:
        other.start()
        other.wait_ready()
    ids = [
        send(app, application.note, str(path), number, queue=queue, countdown=countdown)
        for number, countdown in enumerate((3600, 3600, None, None, None))
    ]
    assert (scheduled(triple, queue), triple.queue(queue).ready) == (2, 3)
    app.control.revoke(ids[0])
    assert scheduled(triple, queue) == 1
    app.control.revoke([ids[1], ids[2], "unheard-of"])
    assert (scheduled(triple, queue), triple.queue(queue).ready) == (0, 2)
    app.AsyncResult(ids[3]).revoke()
    assert triple.queue(queue).ready == 1
    other.end()
    with worker_of(triple, tmp_path, queue, name="late") as worker:
        worker.wait_ready()
        eventually(lambda: lines_of(path), 10, "the task that was not revoked")
    assert [line[0] for line in lines_of(path)] == ["4"]


@pytest.mark.timing
def test_revoke_still_applies_to_tasks_in_worker(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path
) -> None:
    """A running task is terminated. A reserved task and one near its ETA never start."""
    path, gate = tmp_path / "lines", tmp_path / "gate"
    with worker_of(
        triple,
        tmp_path,
        queue,
        name="w",
        configuration={"worker_prefetch_multiplier": 10},
    ) as worker:
        worker.wait_ready()
        running = send(app, application.hold, str(path), 1, str(gate), queue=queue)
        eventually(lambda: lines_of(path), 10, "the first to run")
        reserved = send(app, application.note, str(path), 2, queue=queue)
        soon = send(app, application.note, str(path), 3, queue=queue, countdown=4)
        send(app, application.note, str(path), 4, queue=queue)
        asked = app.control.inspect(["w@test"], timeout=5, limit=1)
        eventually(lambda: triple.queue(queue).checked_out == 4, 10, "the worker to have them")
        eventually(lambda: asked.scheduled()["w@test"], 5, "the worker to wait with the third")
        app.control.revoke([reserved, soon])
        app.control.revoke(running, terminate=True, signal="SIGKILL")
        eventually(lambda: len(lines_of(path)) == 2, 15, "the fourth to run")
        eventually(lambda: triple.queue(queue).checked_out == 0, 15, "the others to be settled")
    assert [line[0] for line in lines_of(path)] == ["1", "4"]
    assert triple.queue(queue).ready == 0


def test_revoked_task_is_not_redelivered_after_worker_crash(
    triple: Cluster, app: Celery, queue: str, tmp_path: Path
) -> None:
    """Neither the killed worker nor its replacement receives the revoke broadcast."""
    path, gate = tmp_path / "lines", tmp_path / "gate"
    doomed = worker_of(triple, tmp_path, queue, name="doomed")
    with doomed:
        doomed.wait_ready()
        id = send(app, application.hold, str(path), 1, str(gate), queue=queue)
        eventually(lambda: lines_of(path), 10, "it to run")
        doomed.kill()
        app.control.revoke(id)
        send(app, application.note, str(path), 2, queue=queue)
        with worker_of(triple, tmp_path, queue, name="later"):
            eventually(lambda: len(lines_of(path)) == 2, 20, "the other task")
            eventually(lambda: triple.queue(queue).checked_out == 0, 20, "the session to end")
            assert triple.queue(queue).ready == 0
    assert [line[0] for line in lines_of(path)] == ["1", "2"]
