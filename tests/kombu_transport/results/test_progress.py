"""Tests when a task waits for the states that it stores, with a node that delays its responses."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
from celery.app.trace import build_tracer
from celery.exceptions import BackendStoreError, Ignore, Reject

from broker.wire.features import Release
from kombu_transport.publishing.sending import sending_once
from kombu_transport.results import unconfirmed
from kombu_transport.runtime import task_threads
from kombu_transport.worker.late_runs import guard_tracers
from tests.broker.client.loopback import Loopback
from tests.kombu_transport.results.support import app_at
from tests.support.cluster import eventually

BLOCKED_S = 0.2


@pytest.fixture
def node():
    with Loopback() as node:
        node.enabled = Release.V0_4
        yield node


@contextmanager
def running(node, function, options=None, **settings):
    """Yield the future of a traced run, while the node does not respond."""
    app = app_at(urlsplit(node.url).port, **(options or {}))
    app.backend.client.open()
    task = app.task(name="task", bind=True, shared=False, lazy=False, **settings)(function)
    task.__trace__ = build_tracer("task", task, app=app)
    guard_tracers(app)
    node.still = True
    with ThreadPoolExecutor(1) as executor:
        try:
            yield executor.submit(task.__trace__, "id", (), {}, {"id": "id"})
        finally:
            node.still = False
    app.backend.unconfirmed.settle()
    app.backend.client.close()


def states(node):
    return [json.loads(each)["status"] for each in node.stored.get("celery-task-meta-id", ())]


def report(task):
    for state in "ABC":
        task.update_state(state=state)


def is_blocked(run):
    return not wait([run], BLOCKED_S).done


def test_progress_does_not_wait_and_keeps_every_state(node):
    with running(node, report, track_started=True) as run:
        run.result(30)
        assert not node.stored
    assert states(node) == ["STARTED", "A", "B", "C", "SUCCESS"]


@pytest.mark.parametrize(("cause", "sent"), [("option", ""), ("old cluster", "A"), ("limit", "AB")])
def test_progress_waits_if_it_must(node, monkeypatch, cause, sent):
    def note_each(task):
        for state in "ABC":
            task.update_state(state=state)
            passed.append(state)

    passed, node.enabled = [], Release.V0_3 if cause == "old cluster" else Release.V0_4
    monkeypatch.setattr(unconfirmed, "UNCONFIRMED_MAX", 2)
    with running(node, note_each, {"confirm_results": cause == "option"}) as run:
        eventually(lambda: len(passed) >= len(sent), 30, "the first states")
        assert is_blocked(run) and passed == list(sent)
    assert states(node) == ["A", "B", "C", "SUCCESS"]


def send(task):
    sending_once(lambda *_: None, None)(task.app)


def send_from_thread(task):
    thread = threading.Thread(target=send, args=(task,))
    thread.start()
    thread.join()


def read(task):
    assert task.AsyncResult("id").state == "C"


def update_other_task(task):
    task.update_state("other", "A")


@pytest.mark.parametrize("step", [send, send_from_thread, read, update_other_task])
def test_progress_is_stored_before_next_step(node, monkeypatch, step):
    def function(task):
        report(task)
        step(task)
        return states(node)

    monkeypatch.setattr(task_threads._Process, "is_in_pool", True)
    with running(node, function) as run:
        assert is_blocked(run)
    assert run.result().retval == ["A", "B", "C"]


@pytest.mark.parametrize("error", [None, Ignore, Reject, ValueError])
def test_progress_is_stored_before_run_without_result_ends(node, error):
    def function(task):
        report(task)
        if error:
            raise error

    with running(node, function, ignore_result=True) as run:
        assert is_blocked(run)
    assert states(node) == ["A", "B", "C"]


def test_rejected_state_fails_task_that_ends_with_it(node):
    def function(task):
        task.update_state(state="DONE")
        raise Ignore

    node.refused_puts = 2
    with running(node, function) as run:
        pass
    assert isinstance(run.result().info.retval, BackendStoreError)
    assert states(node) == ["FAILURE"]


def test_new_session_stores_only_latest_of_lost_states(node):
    def function(task):
        report(task)
        task.backend.client.collect()
        raise ValueError

    sessions = node.sessions + 2
    with running(node, function) as run:
        assert is_blocked(run)
    assert node.sessions == sessions
    assert states(node)[-2:] == ["C", "FAILURE"] and states(node).count("A") <= 1
