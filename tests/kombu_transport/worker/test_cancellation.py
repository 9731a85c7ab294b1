"""Tests that a running task can detect its revocation, in every worker pool."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from celery.result import AsyncResult
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu import Message

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.client import Client, TaskFilter
from broker.wire.queues import task_key
from kombu_transport import is_cancelled, safe_defaults
from kombu_transport.runtime import shared_memory
from kombu_transport.worker.cancellation import REVOKED_TASKS_MAX, mark_keys_revoked, mark_revoked
from tests.kombu_transport.interruptions.site import WAIT_S, Site
from tests.kombu_transport.results.support import app_on_cluster, early_ack_worker
from tests.support import results_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(single.url) as app,
    ):
        yield app


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_running_task_detects_revocation(
    single: Cluster, app: Celery, tmp_path: Path, pool: str
) -> None:
    path = tmp_path / "lines"
    with early_ack_worker(
        single, tmp_path, app, f"cancel-{pool}", pool=pool, concurrency=2
    ) as worker:
        worker.wait_ready()
        revoked, other = (tasks.run_until_cancelled.delay(str(path)) for _ in range(2))
        eventually(lambda: len(lines_of(path)) == 2, 20, "two running tasks")
        revoked.revoke()
        with pytest.raises(TaskRevokedError):
            revoked.get(timeout=10)
        assert not other.ready()
        other.revoke()
        with pytest.raises(TaskRevokedError):
            other.get(timeout=10)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["solo", "prefork"])
def test_broker_notifies_task_of_revocation_without_control_message(
    single: Cluster, app: Celery, tmp_path: Path, pool: str
) -> None:
    path = tmp_path / "lines"
    with (
        early_ack_worker(single, tmp_path, app, f"told-{pool}", pool=pool) as worker,
        Client(single.url) as client,
    ):
        worker.wait_ready()
        for count, revoke in enumerate((AsyncResult.revoke, lambda r: client.revoke_tasks([r.id]))):
            running = tasks.run_until_cancelled.delay(str(path))
            eventually(lambda n=count: len(lines_of(path)) > n, 20, "a running task")
            revoke(running)
            with pytest.raises(TaskRevokedError):
                running.get(timeout=10)
        states = lambda: [run.state for run in client.tasks.runs(TaskFilter(queue=f"told-{pool}"))]  # noqa: E731
        eventually(lambda: states() == ["revoked", "revoked"], 20, "two records")


@pytest.mark.slow
def test_task_with_uuid_object_as_id_is_revoked_and_terminated(tmp_path: Path) -> None:
    with Site(tmp_path) as site:
        app = site.start().producer()
        queued = app.send_task("early", ["queued"], task_id=uuid4())
        queued.revoke()
        running = app.send_task("early", ["running", "never"], task_id=uuid4())
        site.worker()
        site.wait_for("running")
        assert "queued" not in site.runs()
        running.revoke(terminate=True)
        for result in (queued, running):
            with pytest.raises(TaskRevokedError):
                result.get(timeout=WAIT_S)


@pytest.mark.slow
@pytest.mark.skipif(not redis_is_installed(), reason="needs redis-server and the redis package")
def test_worker_on_redis_revokes_ids_of_any_type(tmp_path: Path) -> None:
    with (
        redis_server(tmp_path / "redis", durable=False) as url,
        Worker(url, tmp_path, pool="solo") as worker,
        Celery(broker=url, set_as_current=False) as app,
    ):
        worker.wait_ready()
        inspect = app.control.inspect(limit=1)
        eventually(inspect.ping, WAIT_S, "the subscription to control messages")
        ids = {"text", uuid4(), 17}
        for id in ids:
            # Without `terminate`, Celery fails to log such an ID, and resets its subscription.
            app.control.revoke(id, terminate=True)
        inspect.timeout = WAIT_S
        assert set(inspect.revoked()["w1@test"]) == ids


def test_bound_task_has_is_cancelled_method() -> None:
    app = Celery("tests", set_as_current=False)
    safe_defaults(app)

    @app.task(bind=True, shared=False)
    def ask(self) -> bool:
        return self.is_cancelled()

    assert not ask()
    shared_memory.create()
    mark_revoked("bound")
    assert ask.apply(task_id="bound").get() and not ask.apply(task_id="other").get()


def test_worker_remembers_only_recent_revocations() -> None:
    app = Celery("tests", set_as_current=False)
    ask = app.task(is_cancelled, name="ask", shared=False)
    assert not ask.apply(task_id="first").get()
    shared_memory.create()
    mark_revoked("first")
    assert ask.apply(task_id="first").get()
    assert not ask.apply(task_id="second").get()
    for number in range(REVOKED_TASKS_MAX):
        mark_revoked(str(number))
    assert not ask.apply(task_id="first").get()
    assert ask.apply(task_id="0").get()
    assert not is_cancelled()


def test_revocation_of_running_task_is_not_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    """When a large group is revoked, the running tasks come first in the list."""
    app = Celery("tests", set_as_current=False)
    ask = app.task(is_cancelled, name="ask", shared=False)
    headers = {"id": "runs", "task": "ask"}
    message = Message(body=b"", headers=headers)
    request = Request(message, app=app, body=((), {}, {}), decoded=True)
    monkeypatch.setitem(worker_state.requests, "runs", request)
    shared_memory.create()
    mark_keys_revoked(
        map(task_key, ["runs", "waits elsewhere", *map(str, range(2 * REVOKED_TASKS_MAX))])
    )
    assert ask.apply(task_id="runs").get() and not ask.apply(task_id="waits elsewhere").get()
