"""Tests of the result backend during an outage: reads fail fast and writes are retried."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery import Celery
from celery._state import _task_stack
from celery.exceptions import Reject

from broker.errors import DeadlineExceeded
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.runtime import shared_memory, shutdown
from tests.kombu_transport.results.support import app_at
from tests.support.cluster import Cluster
from tests.support.ports import free_port

SOON_S = 8.0
"""Well below the more than 40 s that the default policy of 20 retries would take."""


@contextmanager
def running(task: Any) -> Iterator[None]:
    """Make `task` the current task, as if a worker were running it."""
    task.push_request(called_directly=False)
    _task_stack.push(task)
    try:
        yield
    finally:
        _task_stack.pop()
        task.pop_request()


@pytest.mark.slow
@pytest.mark.timing
def test_reading_state_fails_fast() -> None:
    app = app_at(free_port())
    began = time.monotonic()
    with pytest.raises(ResultsUnavailable, match="cannot read"):
        _ = app.AsyncResult("some").state
    assert time.monotonic() - began < SOON_S


@pytest.mark.slow
@pytest.mark.timing
def test_forgetting_result_fails_fast() -> None:
    app = app_at(free_port())
    began = time.monotonic()
    with pytest.raises(ResultsUnavailable):
        app.AsyncResult("some").forget()
    assert time.monotonic() - began < SOON_S


@pytest.mark.slow
@pytest.mark.timing
def test_reading_fails_fast_when_server_is_unresponsive() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app = app_at(silent.getsockname()[1], connect_timeout=0.5)
        began = time.monotonic()
        with pytest.raises(ResultsUnavailable, match="cannot read"):
            list(app.backend.get_many(["one", "two"], max_iterations=1))
        assert time.monotonic() - began < SOON_S


@pytest.mark.slow
def test_storing_follows_retry_policy() -> None:
    policy = {"max_retries": 2, "interval_step": 0}
    app = app_at(free_port(), connect_timeout=0.2, retry_policy=policy)
    with pytest.raises(
        ResultsUnavailable, match="cannot reach the result backend after 3 attempts"
    ):
        app.backend.mark_as_done("some", 1)


def test_reading_inside_task_follows_retry_policy() -> None:
    policy = {"max_retries": 1, "interval_step": 0}
    app = app_at(free_port(), connect_timeout=0.2, retry_policy=policy)

    @app.task(bind=True, shared=False)  # type: ignore[untyped-decorator]
    def read_state(self: Any) -> str:
        return str(app.AsyncResult("some").state)

    with (
        running(read_state),
        pytest.raises(ResultsUnavailable, match="cannot reach the result backend after 2 attempts"),
    ):
        read_state.run()


class FlakyOperation:
    """An operation that fails `times` times and then succeeds."""

    def __init__(self, times: int) -> None:
        self.left = times

    def __call__(self, _: Any) -> str:
        if self.left:
            self.left -= 1
            raise DeadlineExceeded("away")
        return "stored"


def patient_app(single: Cluster, *, acks_late: bool = False) -> tuple[Celery, Any]:
    app = app_at(single.nodes[0].port, retry_policy={"interval_step": 0})

    @app.task(acks_late=acks_late, shared=False)  # type: ignore[untyped-decorator]
    def one() -> int:
        return 1

    return app, one


def test_task_retries_until_result_is_stored(single: Cluster) -> None:
    app, one = patient_app(single)
    with running(one):
        assert app.backend.ensured(FlakyOperation(100)) == "stored"
    with pytest.raises(ResultsUnavailable):  # outside a task, retries are limited
        app.backend.ensured(FlakyOperation(100))


@pytest.mark.parametrize(("acks_late", "error"), [(False, ResultsUnavailable), (True, Reject)])
def test_task_stops_retrying_on_worker_shutdown(
    single: Cluster, monkeypatch: pytest.MonkeyPatch, acks_late: bool, error: type[Exception]
) -> None:
    """With late acknowledgement the task is requeued, because it has not failed."""
    app, one = patient_app(single, acks_late=acks_late)
    monkeypatch.setattr(shared_memory, "current", None)
    shared_memory.create()
    shutdown.note_stop_signal()
    with running(one), pytest.raises(error):
        app.backend.ensured(FlakyOperation(100))
