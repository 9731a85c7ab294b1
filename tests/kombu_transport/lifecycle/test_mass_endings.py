"""Tests that many tasks reach their final state together, and that new tasks need not wait."""

import threading

import pytest
from celery import chain, chord, group, signals, uuid
from celery.exceptions import ChordError

from broker.client import Client
from broker.client.results import Results
from broker.errors import StorageFull, Unavailable
from kombu_transport.worker.finalizing.finalizer import REMOVAL_THREADS
from tests.kombu_transport.lifecycle.support import define
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

WAIT_S = 120  # for hundreds of tasks, on a machine that other tests saturate


def states_of(app, ids):
    return {app.backend.get_task_meta(id, cache=False)["status"] for id in ids}


@pytest.fixture
def revoked():
    """The ID and the thread of each `task_revoked` signal."""
    seen = []

    def on_revoked(request, **_):
        seen.append((request.id, threading.current_thread()))

    signals.task_revoked.connect(on_revoked)
    yield seen
    signals.task_revoked.disconnect(on_revoked)


def test_revoked_chord_fails_once_and_new_task_overtakes_it(app, client, start_worker, revoked):
    failures = []

    def count_revoked():
        return len(revoked)

    def on_error(request, error, traceback):
        failures.append(threading.current_thread())

    work, count = define(app), define(app, count_revoked, "count")
    errback = define(app, on_error, "errback")
    start_worker()
    client.pause_queue("celery")
    result = chord([work.s() for _ in range(600)], work.s().on_error(errback.s()))()
    ids = [each.id for each in result.parent]
    new = count.delay()
    client.revoke_tasks(ids)
    client.resume_queue("celery")

    assert new.get(timeout=WAIT_S) < len(ids) / 2
    with pytest.raises(ChordError, match="revoked"):
        app.AsyncResult(result.id).get(timeout=WAIT_S)
    eventually(lambda: len(revoked) >= len(ids), WAIT_S, "every signal")
    (loop,) = failures
    assert sorted(revoked) == sorted((id, loop) for id in ids)
    assert states_of(app, ids) == {"REVOKED"}


def test_states_of_removed_tasks_are_stored_concurrently(app, client, start_worker, monkeypatch):
    together, put = threading.Barrier(REMOVAL_THREADS, timeout=WAIT_S), Results.put

    def put_with_others(*args, **options):
        together.wait()
        return put(*args, **options)

    monkeypatch.setattr(Results, "put", put_with_others)
    work = define(app)
    ids = [each.id for each in group(work.s() for _ in range(2 * REMOVAL_THREADS))()]
    client.purge_queue("celery")
    start_worker()
    eventually(lambda: states_of(app, ids) == {"REVOKED"}, WAIT_S, "the final states")


def fail_chain(app, start_worker, error, *, has_errback=True, steps=30, last=()):
    """Return the states of a failed chain's later steps, as its first handler has read them."""
    ids, seen = [uuid() for _ in range(steps)], []

    def fail():
        raise error

    def read(request, error, traceback, *_):
        with Client(app.conf.broker_url) as other:  # the backend would wait for its own writes
            stored = other.results.get_many(map(app.backend.get_key_for_task, ids))
        seen.append({each and app.backend.decode(each)["status"] for each in stored})

    work, first = define(app), define(app, fail, "fail", on_failure=read).s()
    if has_errback:
        first.on_error(define(app, read, "errback").s())
    chain(first, *(work.s().set(task_id=id) for id in ids), *last).delay()
    start_worker(loglevel="CRITICAL")
    return eventually(lambda: seen, WAIT_S, "the handler")[0]


def test_later_steps_of_failed_chain_do_not_wait_for_each_other(app, start_worker, monkeypatch):
    awaited, put = [], Results.put

    def count(self, key, *args, **options):
        awaited.append(key)
        return put(self, key, *args, **options)

    monkeypatch.setattr(Results, "put", count)
    members = group(define(app, name="member").s() for _ in range(5))
    assert fail_chain(app, start_worker, KeyError(), has_errback=False, last=[members]) == {
        "FAILURE"
    }
    assert len([key for key in awaited if key.startswith("celery-task-meta-")]) == 1


@pytest.mark.parametrize("has_errback", [True, False])
@pytest.mark.parametrize("error", [Unavailable("the session has ended"), StorageFull("no space")])
def test_failed_write_of_later_step_is_repeated_before_handlers(
    app, start_worker, monkeypatch, has_errback, error
):
    class Failed:
        def wait(self):
            raise error

    monkeypatch.setattr(Results, "put_nowait", lambda *args, **options: Failed())
    assert fail_chain(app, start_worker, KeyError(), has_errback=has_errback) == {"FAILURE"}


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_exception_too_large_to_store_still_fails_later_steps(app, start_worker):
    assert fail_chain(app, start_worker, KeyError("x" * (17 << 20)), steps=2) == {"FAILURE"}
