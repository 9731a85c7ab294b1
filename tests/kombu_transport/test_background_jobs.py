"""Tests that the Celery integration's background jobs continue after an unexpected error."""

import asyncio
import sys
import threading

import pytest
from celery import Celery

from broker.errors import Unavailable
from kombu_transport import aio
from kombu_transport.outbox import sweeper
from kombu_transport.results import awaiting, removed_tasks
from kombu_transport.worker.delayed_calls import DelayedCalls
from tests.broker.client.loopback import Loopback


@pytest.fixture
def app():
    with Loopback() as node:
        backend = f"kombu_transport.results:RaftMQBackend+{node.url}"
        app = Celery("jobs", broker=node.url, backend=backend, set_as_current=False)
        yield app
        app.backend.client.close()


def bug(*_):
    raise KeyError("a bug")


def test_delayed_calls_continue_after_a_call_exits():
    calls, called = DelayedCalls("example"), threading.Event()
    calls.add(0, sys.exit)
    calls.add(0, called.set)
    assert called.wait(10)


def test_delayed_calls_continue_after_their_thread_could_not_start(monkeypatch):
    calls, called = DelayedCalls("example"), threading.Event()
    with monkeypatch.context() as limited:
        limited.setattr(threading.Thread, "start", bug)
        with pytest.raises(KeyError):
            calls.add(0, list)
    calls.add(0, called.set)
    assert called.wait(10)


@pytest.mark.parametrize(("act", "go_on"), [(bug, None), (lambda _: None, bug)])
def test_result_write_is_settled_after_an_error_in_its_retry(app, act, go_on):
    def lose(_):
        raise Unavailable("the session has ended")

    writes = app.backend.unconfirmed
    for key in ("first", "second"):
        writes.send(key=key, size=1, ask=lose, act=act, on_refusal=None, go_on=go_on)
    writes.settle(10)
    assert len(writes) == 0


def test_sweeper_campaigns_again_after_an_error(app, monkeypatch, caplog):
    monkeypatch.setattr(sweeper, "ERROR_PAUSE_S", 0)
    monkeypatch.setattr(sweeper, "tables_of", lambda _: {})
    job = sweeper.Sweeper(app)
    campaigns = [bug, job.stop]
    monkeypatch.setattr(job, "_lead", lambda: campaigns.pop(0)())
    job.run()
    assert not campaigns
    assert "raftmq-outbox failed: KeyError" in caplog.text


def test_asyncio_wait_checks_for_removed_tasks_after_an_error(app, monkeypatch, caplog):
    checks = threading.Semaphore(0)
    monkeypatch.setattr(removed_tasks, "find_removed_tasks", lambda *_: bug(checks.release()))
    monkeypatch.setattr(removed_tasks, "CHECK_S", 0)
    monkeypatch.setattr(awaiting, "INTERVAL_S", 0.01)

    async def main():
        waiting = asyncio.create_task(aio.wait(app.AsyncResult("removed")))
        for _ in range(2):
            assert await asyncio.to_thread(checks.acquire, timeout=10)
        waiting.cancel()

    asyncio.run(main())
    assert "raftmq-removal-check failed: KeyError" in caplog.text
