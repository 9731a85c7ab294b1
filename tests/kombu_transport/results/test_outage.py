"""The result backend while no node can be reached: reading fails soon, storing goes on trying."""

from __future__ import annotations

import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery import Celery
from celery._state import _task_stack
from celery.exceptions import Reject

from broker.errors import DeadlineExceeded
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.worker import shared_memory, shutdown
from tests.support.cluster import Cluster
from tests.support.ports import free_port

SOON_S = 8.0
"""The default patience, of 20 more attempts, took above 40 s."""


def app_at(port: int, **options: Any) -> Celery:
    url = f"kombu_transport.results:RaftMQBackend+raftmq://127.0.0.1:{port}//"
    app = Celery(uuid.uuid4().hex, backend=url, set_as_current=False)
    app.conf.result_backend_transport_options = options
    return app


@contextmanager
def running(task: Any) -> Iterator[None]:
    """As if a worker ran the task."""
    task.push_request(called_directly=False)
    _task_stack.push(task)
    try:
        yield
    finally:
        _task_stack.pop()
        task.pop_request()


@pytest.mark.timing
def test_reading_a_state_fails_soon() -> None:
    app = app_at(free_port())
    began = time.monotonic()
    with pytest.raises(ResultsUnavailable, match="cannot read"):
        _ = app.AsyncResult("some").state
    assert time.monotonic() - began < SOON_S


@pytest.mark.timing
def test_forgetting_a_result_fails_soon() -> None:
    app = app_at(free_port())
    began = time.monotonic()
    with pytest.raises(ResultsUnavailable):
        app.AsyncResult("some").forget()
    assert time.monotonic() - began < SOON_S


@pytest.mark.timing
def test_reading_fails_soon_where_somebody_listens_and_says_nothing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app = app_at(silent.getsockname()[1], connect_timeout=0.5)
        began = time.monotonic()
        with pytest.raises(ResultsUnavailable, match="cannot read"):
            list(app.backend.get_many(["one", "two"], max_iterations=1))
        assert time.monotonic() - began < SOON_S


def test_storing_goes_on_as_the_policy_says() -> None:
    policy = {"max_retries": 2, "interval_step": 0}
    app = app_at(free_port(), connect_timeout=0.2, retry_policy=policy)
    with pytest.raises(
        ResultsUnavailable, match="cannot reach the result backend after 3 attempts"
    ):
        app.backend.mark_as_done("some", 1)


def test_a_task_of_a_worker_reads_as_patiently_as_it_stores() -> None:
    policy = {"max_retries": 1, "interval_step": 0}
    app = app_at(free_port(), connect_timeout=0.2, retry_policy=policy)

    @app.task(bind=True)  # type: ignore[untyped-decorator]
    def look(self: Any) -> str:
        return str(app.AsyncResult("some").state)

    with (
        running(look),
        pytest.raises(ResultsUnavailable, match="cannot reach the result backend after 2 attempts"),
    ):
        look.run()


class Away:
    """Fails so many times, and then stores."""

    def __init__(self, times: int) -> None:
        self.left = times

    def __call__(self, _: Any) -> str:
        if self.left:
            self.left -= 1
            raise DeadlineExceeded("away")
        return "stored"


def patient_app(single: Cluster, *, acks_late: bool = False) -> tuple[Celery, Any]:
    app = app_at(single.nodes[0].port, retry_policy={"interval_step": 0})

    @app.task(acks_late=acks_late)  # type: ignore[untyped-decorator]
    def one() -> int:
        return 1

    return app, one


def test_a_task_waits_until_its_result_is_stored(single: Cluster) -> None:
    app, one = patient_app(single)
    with running(one):
        assert app.backend.ensured(Away(100)) == "stored"
    with pytest.raises(ResultsUnavailable):  # nobody else waits for ever
        app.backend.ensured(Away(100))


@pytest.mark.parametrize(("acks_late", "error"), [(False, ResultsUnavailable), (True, Reject)])
def test_a_task_gives_up_when_its_worker_is_to_end(
    single: Cluster, monkeypatch: pytest.MonkeyPatch, acks_late: bool, error: type[Exception]
) -> None:
    """With late acknowledgement the task returns to its queue, for it has not failed."""
    app, one = patient_app(single, acks_late=acks_late)
    monkeypatch.setattr(shared_memory, "current", None)
    shared_memory.create()
    shutdown.note_stop_signal()
    with running(one), pytest.raises(error):
        app.backend.ensured(Away(100))
