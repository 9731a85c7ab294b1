"""Tests that a task can finish before its result is confirmed, without losing the result."""

import json
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, Task, states
from celery.app.trace import build_tracer
from celery.fixups.django import DjangoWorkerFixup
from celery.signals import task_postrun, task_success, worker_process_shutdown

from broker.errors import SessionExpired
from kombu_transport.results import unconfirmed as results_unconfirmed
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually

BLOCKED_S = 0.3
"""A thread that is still alive after this time is considered blocked."""


@pytest.fixture
def node() -> Iterator[Loopback]:
    with Loopback() as node:
        yield node


@pytest.fixture
def app(node: Loopback) -> Iterator[Celery]:
    app = application(node)
    yield app
    node.still = False
    app.backend.unconfirmed.settle(5)
    app.backend.client.close()


def application(node: Loopback, **options: Any) -> Celery:
    url = f"kombu_transport.results:RaftMQBackend+{node.url}"
    app = Celery(uuid.uuid4().hex, backend=url, set_as_current=False)
    app.conf.result_backend_transport_options = {"connection_name": app.main, **options}

    @app.task(name="double", shared=False)  # type: ignore[untyped-decorator]
    def double(x: int) -> int:
        return 2 * x

    @app.task(name="late", shared=False, acks_late=True)  # type: ignore[untyped-decorator]
    def late(x: int) -> int:
        return 2 * x

    @app.task(name="wrong", shared=False)  # type: ignore[untyped-decorator]
    def wrong(x: int) -> None:
        raise ValueError(x)

    @app.task(name="followed", shared=False, base=Followed)  # type: ignore[untyped-decorator]
    def followed(x: int) -> int:
        return 2 * x

    app.backend.client.open()
    return app


class Followed(Task):
    """A task with an `on_success` handler."""

    def on_success(self, *_: Any) -> None:
        """Stand in for a handler that notifies a reader of the result."""


def run(app: Celery, name: str, x: int, **request: Any) -> str:
    """Run a task as a worker does, and return its id."""
    task, id = app.tasks[name], uuid.uuid4().hex
    outcome = build_tracer(name, task, app=app)(id, (x,), {}, {"id": id, **request})
    assert name == "wrong" or outcome.info is None, outcome
    return id


def meta(node: Loopback, id: str) -> dict[str, Any]:
    """Return the stored result metadata of a task."""
    stored: dict[str, Any] = json.loads(node.stored[f"celery-task-meta-{id}"][-1])
    return stored


def blocks(app: Celery, name: str, node: Loopback, wait_s: float = BLOCKED_S) -> bool:
    """Return whether running the task blocks until the node responds."""
    node.still = True
    thread = threading.Thread(target=run, args=(app, name, 1))
    thread.start()
    thread.join(wait_s)
    waited = thread.is_alive()
    node.still = False
    thread.join(10)
    assert not thread.is_alive()
    return waited


def test_task_finishes_before_result_is_confirmed(app: Celery, node: Loopback) -> None:
    node.still = True
    ids = [run(app, "double", x) for x in range(20)]
    assert not node.stored
    node.still = False
    app.backend.unconfirmed.settle()
    assert [meta(node, id)["result"] for id in ids] == [2 * x for x in range(20)]


@pytest.mark.parametrize("name", ["late", "wrong", "followed"])
def test_late_ack_or_failure_or_success_handler_makes_task_wait_for_confirm(
    app: Celery, node: Loopback, name: str
) -> None:
    assert blocks(app, name, node)


def test_task_success_receivers_run_after_result_is_confirmed(app: Celery, node: Loopback) -> None:
    def receive(**_: Any) -> None:
        """Stand in for a receiver that notifies a reader of the result."""

    task_success.connect(receive)
    try:
        assert blocks(app, "double", node)
    finally:
        task_success.disconnect(receive)


@pytest.mark.parametrize("retry", [False, True])
def test_task_postrun_receiver_of_application_sees_result(
    app: Celery, node: Loopback, retry: bool
) -> None:
    def receive(**_: Any) -> None:
        """Stand in for a receiver that notifies a reader of the result."""

    task = app.tasks["double"]
    task_postrun.connect(receive, sender=task, retry=retry, weak=False, dispatch_uid="notify")
    try:
        assert blocks(app, "double", node)
    finally:
        task_postrun.disconnect(sender=task, dispatch_uid="notify")


def test_receivers_of_celery_and_other_tasks_do_not_delay_task(app: Celery, node: Loopback) -> None:
    def clean_up(**_: Any) -> None:
        """Stand in for the receiver that closes Django's connections."""

    def receive(**_: Any) -> None:
        """Stand in for a receiver that notifies a reader of the result."""

    clean_up.__module__ = DjangoWorkerFixup.__module__
    task_postrun.connect(clean_up)
    task_postrun.connect(receive, sender=app.tasks["late"])
    try:
        assert not blocks(app, "double", node, wait_s=30)
        task_postrun.connect(receive)
        assert blocks(app, "double", node)
    finally:
        task_postrun.disconnect(clean_up)
        task_postrun.disconnect(receive)
        task_postrun.disconnect(receive, sender=app.tasks["late"])


def test_confirm_results_option_makes_task_wait(node: Loopback) -> None:
    app = application(node, confirm_results=True)
    assert blocks(app, "double", node)
    app.backend.client.close()


def test_pool_process_shutdown_waits_for_unconfirmed_results(app: Celery, node: Loopback) -> None:
    node.still = True
    id = run(app, "double", 4)
    end = threading.Thread(target=worker_process_shutdown.send, args=("test",))
    end.start()
    end.join(BLOCKED_S)
    assert end.is_alive()
    node.still = False
    end.join(10)
    assert not end.is_alive()
    assert meta(node, id)["result"] == 8


@pytest.mark.slow
def test_process_reads_its_own_unconfirmed_result(app: Celery, node: Loopback) -> None:
    node.still = True
    id = run(app, "double", 4)
    threading.Timer(BLOCKED_S, setattr, (node, "still", False)).start()
    assert app.AsyncResult(id).result == 8


def test_results_are_resent_after_session_loss(app: Celery, node: Loopback) -> None:
    node.still = True
    ids = [run(app, "double", x) for x in range(5)]
    sessions = node.sessions
    app.backend.client.collect()  # as if `reconnect_timeout` had expired
    node.still = False
    app.backend.unconfirmed.settle()
    assert node.sessions == sessions + 1
    assert [meta(node, id)["result"] for id in ids] == [2 * x for x in range(5)]


@pytest.mark.slow
def test_waiting_thread_resends_results_if_new_thread_cannot_start(
    app: Celery, node: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(_: threading.Thread) -> None:
        attempts.append("refused")
        raise RuntimeError("can't start new thread")

    node.still = True
    id = run(app, "double", 4)
    unconfirmed, attempts = app.backend.unconfirmed, []
    waiting = threading.Thread(target=unconfirmed.settle, daemon=True)
    waiting.start()
    eventually(lambda: any(sent.waiters for sent in list(unconfirmed._pending)), 10, "the wait")
    with monkeypatch.context() as limited:
        limited.setattr(threading.Thread, "start", start)
        app.backend.client.collect()
        eventually(lambda: attempts, 10, "an attempt to start a thread")
    node.still = False
    waiting.join(30)
    assert not waiting.is_alive()
    assert meta(node, id)["result"] == 8


def test_expired_session_is_replaced_without_logging(
    app: Celery, caplog: pytest.LogCaptureFixture
) -> None:
    ended = [SessionExpired("there is no such session")]

    def act(_: Any) -> str:
        if ended:
            raise ended.pop()
        return "done"

    assert app.backend.ensured(act) == "done"
    assert caplog.text == ""


def test_rejected_result_is_stored_as_failure(
    app: Celery, node: Loopback, caplog: pytest.LogCaptureFixture
) -> None:
    node.refused_puts = 1
    id = run(app, "double", 4)
    app.backend.unconfirmed.settle()
    stored = meta(node, id)
    assert (stored["status"], stored["result"]["exc_type"]) == (states.FAILURE, "BackendStoreError")
    assert f"cannot store the result of task {id}" in caplog.text
    assert "the store is full" in caplog.text


@pytest.mark.slow
@pytest.mark.timing
def test_unconfirmed_results_are_all_abandoned_at_once_if_node_is_unresponsive(
    node: Loopback, caplog: pytest.LogCaptureFixture
) -> None:
    policy = {"max_retries": 1, "interval_step": 0}
    app = application(node, connect_timeout=0.2, retry_policy=policy)
    node.still = True
    ids = [run(app, "double", x) for x in range(3)]
    app.backend.client.collect()
    began = time.monotonic()
    app.backend.unconfirmed.settle()
    assert time.monotonic() - began < 5
    assert all(f"a result was lost: celery-task-meta-{id}" in caplog.text for id in ids)


def test_unconfirmed_results_are_limited(
    app: Celery, node: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results_unconfirmed, "UNCONFIRMED_MAX", 3)
    node.still = True
    for x in range(3):
        run(app, "double", x)
    assert blocks(app, "double", node)
    monkeypatch.undo()
    app.backend.unconfirmed.settle()
    monkeypatch.setattr(results_unconfirmed, "UNCONFIRMED_BYTES_MAX", 10)
    assert not blocks(app, "double", node, wait_s=4)  # an oversized result is sent alone
    eventually(lambda: len(app.backend.unconfirmed) == 0, 10, "an answer")
