"""Tests that the holders of all pooled connections can still send tasks and control commands."""

import contextvars
import threading
from contextlib import ExitStack
from uuid import uuid4

import pytest
from celery import Celery, chord, group, signals
from kombu.exceptions import LimitExceeded, OperationalError

from broker.client import Client
from kombu_transport.publishing.retries import without_waiting_for_queues

LIMIT = 10  # Celery's default `broker_pool_limit`
WAIT_S = 20


@pytest.fixture
def app(single):
    url = f"{single.url.rstrip('/')}/{uuid4().hex}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.broker_pool_acquire_timeout = WAIT_S
        yield app
        app.pool.force_close_all()


def queued(app):
    with Client(app.conf.broker_url) as client:
        return client.declare_queue("celery", passive=True).messages


def in_threads(function, count=1, context=contextvars.Context):
    """Unlike an executor, this fails on a deadlock instead of joining it."""
    outcomes = []

    def run():
        try:
            function()
            outcomes.append(None)
        except Exception as error:  # noqa: BLE001  raised below
            outcomes.append(error)

    threads = [threading.Thread(target=run, daemon=True, context=context()) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
        assert not thread.is_alive(), "deadlock"
    if error := next(filter(None, outcomes), None):
        raise error


def send_chains(app):
    group([app.signature("a") | app.signature("b")], app=app).delay()


def send_event(app):
    with app.events.default_dispatcher() as dispatcher:
        dispatcher.send("custom")


def use_connection(app):
    with app.connection_or_acquire() as connection:
        app.send_task("a", connection=connection)


NESTED = {
    "task": (lambda app: app.send_task("a"), 1),
    "group of chains": (send_chains, 1),
    "control command": (lambda app: app.control.revoke("id"), 0),
    "event": (send_event, 0),
    "connection": (use_connection, 1),
    "thread": (lambda app: in_threads(lambda: app.send_task("a"), 1, contextvars.copy_context), 1),
}


@pytest.mark.parametrize("name", NESTED)
def test_signal_handlers_can_send_while_they_hold_all_producers(app, name):
    (nested, tasks), barrier = NESTED[name], threading.Barrier(LIMIT, timeout=WAIT_S)

    def handler(**_):
        barrier.wait()
        nested(app)
        finished.append(barrier.wait())

    finished = []  # Celery only logs a handler's error
    signals.before_task_publish.connect(handler, sender="outer")
    try:
        in_threads(lambda: app.send_task("outer"), LIMIT)
    finally:
        signals.before_task_publish.disconnect(handler, sender="outer")
    assert len(finished) == LIMIT
    assert queued(app) == LIMIT * (1 + tasks)


def test_control_commands_can_hold_all_connections(app):
    barrier = threading.Barrier(LIMIT, timeout=WAIT_S)

    def revoke():
        with app.connection_or_acquire() as connection:
            barrier.wait()
            app.control.revoke("id", connection=connection)
            app.send_task("a")

    in_threads(revoke, LIMIT)
    assert queued(app) == LIMIT


def test_chords_can_be_nested_deeper_than_the_pool_limit(app):
    workflow = app.signature("a")
    for _ in range(3 * LIMIT):
        workflow = chord([workflow, app.signature("a")], app.signature("b"), app=app)
    in_threads(workflow.delay)
    assert queued(app) == 3 * LIMIT + 1


@pytest.fixture
def exhausted(app):
    with ExitStack() as stack:
        for _ in range(LIMIT):
            stack.enter_context(app.producer_pool.acquire())
        yield


@pytest.mark.usefixtures("exhausted")
def test_limit_applies_to_callers_that_hold_nothing_or_do_not_block(app):
    app.conf.broker_pool_acquire_timeout = 0.01
    with pytest.raises(OperationalError, match="Timed out"):
        in_threads(app.connection_or_acquire().__enter__)
    with pytest.raises(LimitExceeded):
        app.pool.acquire(block=False)


@pytest.mark.usefixtures("exhausted")
def test_workers_loop_does_not_wait_for_the_pool(app):
    with app.connection_for_write() as connection:
        mailbox = app.control.mailbox(connection)
        queue = mailbox.get_reply_queue()(connection.default_channel)
        queue.declare()
        in_threads(
            lambda: mailbox._publish_reply("pong", queue.exchange.name, queue.routing_key, "t")
        )
        assert queue.get(no_ack=True).payload == "pong"
    in_threads(without_waiting_for_queues()(lambda: app.send_task("a")))
    assert queued(app) == 1


def test_closing_a_nested_producer_does_not_release_its_connection_twice(app):
    with app.producer_or_acquire(), app.producer_or_acquire() as nested:
        nested.close()
    with ExitStack() as stack:
        taken = [stack.enter_context(app.pool.acquire()) for _ in range(app.pool.limit)]
        assert len(set(map(id, taken))) == app.pool.limit
