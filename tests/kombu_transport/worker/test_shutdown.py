"""Tests of which threads are interrupted when a worker shuts down during an outage."""

import pickle
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from amqp.exceptions import IrrecoverableConnectionError
from celery import Celery
from celery._state import _task_stack
from celery.concurrency.asynpool import ResultHandler
from celery.exceptions import WorkerShutdown
from celery.worker import state

from kombu_transport.runtime import shutdown
from kombu_transport.runtime.shutdown import abort_if_shutting_down, finishing_reads


@pytest.fixture(autouse=True)
def sigterm_received(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process look like a worker that has received SIGTERM."""
    monkeypatch.setattr(state, "should_stop", 0)
    monkeypatch.setattr(shutdown._ShutdownState, "has_begun", False)


def test_nothing_is_raised_before_stop_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "should_stop", None)
    abort_if_shutting_down()


def test_worker_shutdown_is_raised_only_once_in_main_thread() -> None:
    with pytest.raises(WorkerShutdown):
        abort_if_shutting_down()
    abort_if_shutting_down()


def test_other_threads_get_irrecoverable_connection_error() -> None:
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            with pytest.raises(IrrecoverableConnectionError):
                pool.submit(abort_if_shutting_down).result()


def test_running_task_is_not_interrupted() -> None:
    """The solo pool runs tasks in the main thread."""
    task = Celery(set_as_current=False).task(abort_if_shutting_down, name="task", shared=False)
    task.push_request(called_directly=False)
    _task_stack.push(task)
    try:
        abort_if_shutting_down()
    finally:
        _task_stack.pop()
        task.pop_request()


@pytest.mark.parametrize("is_stopping", [False, True])
def test_half_read_result_is_finished_unless_a_shutdown_will_do_that(monkeypatch, is_stopping):
    monkeypatch.setattr(state, "should_stop", 0 if is_stopping else None)
    body, received = pickle.dumps("result"), []
    reader, writer = socket.socketpair()

    def read(*args):
        for _ in ResultHandler._recv_message(*args):
            writer.send(body)  # only after the reader has found the body missing
            yield

    with reader, writer:
        reader.setblocking(False)
        writer.send(len(body).to_bytes(4, "big"))
        steps = finishing_reads(read, None)(
            ResultHandler, lambda *_: None, reader.fileno(), received.append
        )
        assert (len(list(steps)), received) == (1 if is_stopping else 0, ["result"])
