"""Tests what happens around a worker that is unreachable."""

import time
from collections import Counter

import pytest
from celery.exceptions import TimeLimitExceeded, WorkerLostError

from broker.cli.commands.workers import connected_workers
from broker.errors import LockLost
from kombu_transport.errors import ResultsUnavailable
from tests.kombu_transport.interruptions.app import SINGLETON
from tests.kombu_transport.interruptions.site import WAIT_S, call, order
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def unresponsive(site):
    return [each for each in connected_workers(site.client) if each.unresponsive]


def test_replacement_works_beside_unresponsive_worker(site):
    app = site.start().producer()
    site.worker(proxied=True, options={"session_grace": 2, "silence_grace": 75})
    held = order(app, "late", "held", "go").delay()
    site.wait_for("held")
    site.stall()
    eventually(lambda: unresponsive(site), WAIT_S, "an unresponsive worker")

    site.worker(arguments=("-E",))
    for number in range(4):
        assert call(app, "early", number).delay().get(timeout=20) == number
    assert app.control.ping(["w1@test"], timeout=20)

    site.restore()
    eventually(lambda: not unresponsive(site), WAIT_S, "the worker to return")
    site.release("go")
    assert held.get(timeout=WAIT_S) == "after-held"
    site.wait_drained()
    assert site.runs() == Counter([*"0123", "held", "after-held"])


def test_operator_releases_tasks_of_unresponsive_worker(site):
    app = site.start().producer()
    site.worker(proxied=True, pool="solo")
    call(app, "late", "held", "never").delay()
    site.wait_for("held")
    site.stall()
    (worker,) = eventually(lambda: unresponsive(site), WAIT_S, "an unresponsive worker")
    site.end_session(worker.session)
    eventually(lambda: site.cluster.queue("celery").ready, 10, "the task to be requeued")


def test_singleton_fails_if_its_lock_was_taken_meanwhile(site):
    app = site.start().producer()
    site.worker(proxied=True, pool="solo")
    result = call(app, SINGLETON, "locked", "go").delay()
    site.wait_for("locked")
    (held,) = site.client.locks.list().locks
    site.stall()
    with site.client.lock(held.name, domain=held.domain, wait=WAIT_S, confirm=True):
        site.release("go")
    site.restore()
    with pytest.raises(LockLost):
        result.get(timeout=WAIT_S)


def test_time_limit_spares_task_that_only_waits_for_broker(site):
    app = site.start().producer()
    site.worker(concurrency=2, arguments=("--without-heartbeat",))
    done = call(app, "late", "done", "go").apply_async(soft_time_limit=5, time_limit=6)
    hung = call(app, "early", "hung", "never").apply_async(time_limit=6)
    site.wait_for("done", "hung")
    site.cluster.kill("n1")
    site.release("go")
    time.sleep(7)
    site.cluster.restart("n1")
    assert done.get(timeout=WAIT_S) == "done"
    with pytest.raises(TimeLimitExceeded):
        hung.get(timeout=WAIT_S)


def test_warm_shutdown_outlasts_interruption(site):
    app = site.start().producer()
    worker = site.worker(proxied=True)
    result = order(app, "early", "paid", "go").delay()
    site.wait_for("paid")
    worker.process.terminate()
    eventually(lambda: "Warm shutdown" in worker.log(), WAIT_S, "the shutdown to start")
    site.stall()
    site.release("go")
    time.sleep(20)
    site.restore()
    assert result.parent.get(timeout=WAIT_S) == "paid"
    assert worker.process.wait(WAIT_S) == 0


def test_forked_child_does_not_hide_crash(site):
    app = site.start().producer()
    worker = site.worker(pool="threads")
    call(app, "then", "x", "", "fork").delay()
    site.wait_for("forked")
    worker.process.kill()
    eventually(site.client.tasks.gone_workers, 30, "the session to expire")


@pytest.mark.parametrize(
    ("confirm", "message"), [(False, "a result was lost"), (True, "Cannot finalize task")]
)
def test_result_abandoned_at_shutdown_fails_its_task(site, confirm, message):
    app = site.start().producer()
    site.results = site.url(proxied=True)
    worker = site.worker(options={"retry_policy": {"max_retries": 0}, "confirm_results": confirm})
    result = call(app, "early", "plain", "go").delay()
    site.wait_for("plain")
    worker.process.terminate()
    eventually(lambda: "Warm shutdown" in worker.log(), WAIT_S, "the shutdown to start")
    site.cut()
    site.release("go")
    eventually(lambda: message in worker.log(), WAIT_S, "the worker to give up")
    site.restore()
    site.worker("w2", pool="solo")
    error = result.get(timeout=WAIT_S, propagate=False)
    # A synchronous write fails the run, and its worker may still be there to store that error.
    assert isinstance(error, (WorkerLostError, ResultsUnavailable) if confirm else WorkerLostError)


def test_worker_does_not_wait_for_a_lock_of_a_pool_process(site):
    app = site.start().producer()
    site.worker()
    call(app, "keep counter locked").delay().get(timeout=WAIT_S)
    assert call(app, "early", "next").delay().get(timeout=20) == "next"
