"""Tests of which tasks a stopped prefork pool returns. See also `test_shutdown_outcomes`."""

import pickle
from contextlib import closing
from multiprocessing import Pipe
from types import SimpleNamespace

import pytest
from billiard.pool import CLOSE, RUN, ApplyResult
from celery.concurrency.asynpool import AsynPool, ResultHandler
from celery.worker import state as worker_state
from kombu.asynchronous import Hub

from kombu_transport.runtime.shutdown import keeping_sent_jobs
from kombu_transport.worker.execution import cold_shutdown
from kombu_transport.worker.execution.dead_processes import skipping_exited


class Process:
    """The parent's view of a pool process."""

    def __init__(self, reader):
        self.outq = SimpleNamespace(_reader=reader)


class Request:
    def __init__(self):
        self.message = SimpleNamespace(lifecycle=object())

    def on_accepted(self, *_):
        pass


@pytest.fixture
def pool():
    """A pool without processes, which has one job."""
    made = object.__new__(AsynPool)
    vars(made).update(_cache={}, _state=CLOSE, synack=False, outbound_buffer=[])
    vars(made).update(maintain_pool=lambda: None, _active_writes=set())
    vars(made).update(_active_writers=set(), _busy_workers=set())
    made.job = ApplyResult(made._cache, None, accept_callback=Request().on_accepted)
    return made


@pytest.fixture
def is_returned(pool, monkeypatch):
    def join():
        reported = []
        monkeypatch.setattr(cold_shutdown, "report", lambda *args: reported.append(args))
        cold_shutdown.returning_unaccepted(lambda _: None, None)(pool)
        return bool(reported)

    return join


def test_warm_shutdown_returns_a_task_that_no_process_was_sent(pool, is_returned, monkeypatch):
    monkeypatch.setattr(worker_state, "should_stop", 0)
    keeping_sent_jobs(pool.flush, None)()
    assert is_returned()


@pytest.mark.parametrize(("is_alive", "is_tracked"), [(None, False), (False, False), (True, True)])
def test_reconnection_keeps_only_a_task_that_a_live_process_was_sent(pool, is_alive, is_tracked):
    if is_alive is not None:
        pool.job._write_to = SimpleNamespace(_is_alive=lambda: is_alive, inqW_fd=7)
        pool._busy_workers.add(7)
    keeping_sent_jobs(pool.flush, None)()
    assert (bool(pool._cache), bool(pool._busy_workers)) == (is_tracked, is_tracked)
    assert not pool.job._accepted


def test_reconnection_survives_a_process_that_has_exited_but_is_not_reaped(pool):
    track, hub = skipping_exited(AsynPool._track_child_process, None), Hub()
    with closing(hub), Pipe()[0] as sentinel:
        process = SimpleNamespace(_popen=SimpleNamespace(sentinel=sentinel.fileno()))
        track(pool, process, hub)
        assert len(hub.readers) == 1
        pool._event_process_exit(hub, process)
        track(pool, process, hub)
        assert not hub.readers


def test_accepted_task_is_not_returned(pool, is_returned):
    pool.job._ack(None, 1.0, 1, None)
    assert not is_returned()


@pytest.mark.parametrize(("message", "returned"), [(pickle.dumps(None), True), (b"?", False)])
def test_sent_task_is_returned_only_if_its_pipe_was_read(pool, is_returned, message, returned):
    reader, writer = Pipe(duplex=False)
    handler, hub = object.__new__(ResultHandler), Hub()
    handler.fileno_to_outq, handler.on_state_change, handler._state = {}, None, RUN
    handler.register_with_event_loop(hub)
    with reader, writer:
        writer.send_bytes(message)
        pool.job._write_to = Process(reader)
        cold_shutdown._read_message(handler, reader.fileno(), pool.job._write_to)
        hub.close()
    assert is_returned() is returned


def test_closed_pipe_of_a_dead_process_is_dropped():
    reader, _ = Pipe(duplex=False)
    reader.close()
    removed, flush = (
        [],
        cold_shutdown.flushing_without_blocking(ResultHandler._flush_outqueue, None),
    )
    flush(SimpleNamespace(_hub=object()), 7, removed.append, {7: Process(reader)}, None)
    assert removed == [7]
