"""Tests when a task waits for the states that it stores, with a node that delays its responses."""

import json
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.exceptions import BackendStoreError, Ignore, Reject, SoftTimeLimitExceeded

from kombu_transport.publishing.sending import sending_once
from kombu_transport.results import unconfirmed
from kombu_transport.runtime import task_threads
from kombu_transport.runtime.progress import is_current_run
from kombu_transport.worker.outcome.late_runs import guard_tracers
from kombu_transport.worker.recording.extended_results import omitting_unserializable_arguments
from tests.broker.client.loopback import Loopback
from tests.kombu_transport.results.support import app_at
from tests.support.cluster import eventually

BLOCKED_S = 0.2


@pytest.fixture
def node():
    with Loopback() as node:
        yield node


@contextmanager
def running(node, function, options=None, **settings):
    """Yield the future of a traced run, while the node does not respond."""
    app = app_at(urlsplit(node.url).port, **(options or {}))
    app.backend.client.open(30)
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


@pytest.mark.parametrize(("cause", "sent"), [("option", ""), ("limit", "AB")])
def test_progress_waits_if_it_must(node, monkeypatch, cause, sent):
    def note_each(task):
        for state in "ABC":
            task.update_state(state=state)
            passed.append(state)

    passed = []
    monkeypatch.setattr(unconfirmed, "UNCONFIRMED_MAX", 2)
    with running(node, note_each, {"confirm_results": cause == "option"}) as run:
        eventually(lambda: len(passed) >= len(sent), 30, "the first states")
        assert is_blocked(run) and passed == list(sent)
    assert states(node) == ["A", "B", "C", "SUCCESS"]


def send(task):
    sending_once(lambda *_, **__: None, None)(task.app)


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
        read(task)
        raise ValueError

    sessions = node.sessions + 2
    with running(node, function) as run:
        assert is_blocked(run)
    assert node.sessions == sessions
    assert states(node)[-2:] == ["C", "FAILURE"] and states(node).count("A") <= 1


def test_lost_state_is_stored_while_task_continues(node):
    def function(task):
        report(task)
        task.backend.client.collect()
        node.still = False
        eventually(
            lambda: node.sessions == sessions and not task.backend.unconfirmed, 30, "a retry"
        )
        return states(node)[-1]

    sessions = node.sessions + 2
    with running(node, function) as run:
        assert run.result(60).retval == "C"


def test_rejected_state_does_not_fail_task_with_result(node):
    def function(task):
        task.update_state(state="A")
        task.backend.unconfirmed.settle()

    node.refused_puts = 1
    with running(node, function):
        pass
    assert states(node) == ["SUCCESS"]


def test_custom_result_state_is_stored_before_run_ends(node):
    def function(task):
        task.backend.mark_as_done("id", 1, task.request, state="PARTIAL")
        raise Ignore

    with running(node, function, acks_late=True) as run:
        assert is_blocked(run)
    assert states(node) == ["PARTIAL"]


def test_killed_run_does_not_wait_for_its_progress(node):
    def function(task):
        report(task)
        raise SystemExit

    with running(node, function) as run:
        assert isinstance(run.exception(10), SystemExit)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_child_process_of_task_is_not_its_run(node):
    def function(task):
        if not (pid := os.fork()):
            os._exit(is_current_run(task.request))
        return is_current_run(task.request), os.waitpid(pid, 0)[1]

    with running(node, function) as run:
        assert run.result(30).retval == (True, 0)


def test_kombu_message_is_published_after_progress(node, connection):
    def function(task):
        report(task)
        connection.Producer().publish("news", routing_key="nowhere")
        return states(node)

    with running(node, function) as run:
        assert is_blocked(run)
    assert run.result().retval == ["A", "B", "C"]


def test_log_handler_can_publish_while_state_is_retried(node, monkeypatch):
    class Mailing(logging.Handler):
        def emit(self, record):
            sending_once(lambda *_: None, None)(None)

    def function(task):
        report(task)
        task.backend.client.collect()
        logging.getLogger("kombu_transport").error("mailed while the handler's lock is held")
        return states(node)[-1]

    monkeypatch.setattr(logging.getLogger("kombu_transport"), "handlers", [Mailing()])
    with running(node, function, {"connect_timeout": 0.1}) as run:
        assert not wait([run], 1).done
    assert run.result().retval == "C"


@pytest.mark.parametrize("is_extended", [False, True])
def test_soft_time_limit_during_serialization_reaches_task(is_extended):
    class Interrupted:
        def __json__(self):
            raise SoftTimeLimitExceeded

    app = app_at(1)
    app.conf.update(broker_url="raftmq://127.0.0.1:1//", result_extended=is_extended)
    store_result = omitting_unserializable_arguments(type(app.backend).store_result, None)
    with pytest.raises(SoftTimeLimitExceeded):
        store_result(app.backend, "id", Interrupted(), "PROGRESS", request=Context())


def test_each_pending_state_names_its_predecessor(node):
    def function(task):
        report(task)
        pending.extend(task.backend.client.io_thread().core.sender.operations())

    pending = []
    with running(node, function) as run:
        run.result(30)
    first, second, third = pending
    assert (first.after, second.after, third.after) == (0, first.seq, second.seq)
