"""Tests that an in-process worker that fails to start or stop does not affect later tests."""

import threading

import pytest
from celery import bootsteps
from celery.exceptions import WorkerTerminate
from celery.result import assert_will_not_block
from celery.worker import state
from kombu.asynchronous import get_event_loop

from broker.testing.celery_worker import running_worker
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("blueprint", ["worker", "consumer"])
@pytest.mark.parametrize("kind", [ValueError, SystemExit, WorkerTerminate])
def test_failed_start_raises_cause_and_spares_next_worker(app, start_worker, blueprint, kind):
    error, loop = kind("no database"), get_event_loop()

    class Failing(bootsteps.StartStopStep):
        def start(self, parent):
            raise error

    app.steps[blueprint].add(Failing)
    with pytest.raises(RuntimeError, match=r"before it was ready: .*no database") as raised:
        start_worker()
    assert raised.value.__cause__ is error
    assert_will_not_block()
    assert get_event_loop() in (loop, None)
    app.steps[blueprint].remove(Failing)
    start_worker()
    assert app.control.ping(timeout=WAIT_S, limit=1)


def test_worker_that_outlasts_shutdown_timeout_spares_next_worker(app, start_worker):
    started, released = threading.Event(), threading.Event()

    @app.task(shared=False)
    def block():
        started.set()
        return released.wait(WAIT_S)

    block.delay()
    worker = running_worker(app, shutdown_timeout=0)
    with pytest.raises(RuntimeError, match="failed to exit"), worker:
        assert started.wait(WAIT_S)
    released.set()
    eventually(lambda: state.should_terminate is None, WAIT_S, "the worker's exit")
    start_worker()
    assert block.delay().get(timeout=WAIT_S)
