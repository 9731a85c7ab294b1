"""Tests that retries and redrives skip only the tasks whose errbacks have run."""

import pytest
from celery import chord
from click.testing import CliRunner
from kombu import Exchange, Queue

from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.cli.commands.queues import queue as queue_commands
from broker.cli.commands.tasks import task as task_commands
from broker.client import Content
from broker.tasks.model.links import SUMMARY, read_links
from broker.wire.queues import PREVIEW_MAX
from kombu_transport import safe_defaults
from tests.kombu_transport.lifecycle.failing_chord import Orders
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

FORMATS = {
    "pickle": {"task_serializer": "pickle", "accept_content": ["pickle", "json"]},
    "msgpack": {"task_serializer": "msgpack", "accept_content": ["msgpack", "json"]},
    "gzip": {"task_compression": "gzip"},
}


def command(app, *words, confirm=("--yes",)):
    return CliRunner().invoke(queue_commands, [*words, *confirm, "--url", app.conf.broker_url])


def fail_three_with_errbacks_and_three_without(shop):
    p, d, t, refund = shop.price.s, shop.double.s, shop.total.s, shop.refund
    shop.run(p(2).on_error(refund()))
    shop.run(chord([p(1), p(2)], t().on_error(refund())))
    shop.run(chord([p(1), p(2) | d()], t().on_error(refund())))
    shop.run(p(2))
    shop.run(p(2) | d().on_error(refund()))
    shop.run(chord([p(1), p(2)], t()))
    shop.broken = set()


@pytest.mark.parametrize("how", ["retry", "redrive"])
@pytest.mark.parametrize("format", FORMATS)
def test_unreadable_task_is_skipped_only_after_errback(app, client, start_worker, format, how):
    app.conf.update(FORMATS[format])
    if how == "redrive":
        safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    fail_three_with_errbacks_and_three_without(shop)
    if how == "retry":
        done = shop.retry("--since", "1h", "--task", "price", "--yes")
        assert done.stdout.startswith("retried 3 tasks; skipped: 3 whose errbacks ran (refund)\n")
    else:
        done = command(app, "redrive", "celery.failed")
        assert done.stdout.startswith("returned 3 messages\nskipped 3 messages")
    assert done.exit_code == 1 and "are unknown for" not in done.stdout
    shop.drain()
    assert shop.bodies == [[1, 2]]
    assert (
        sum(run.task == "lifecycle.double" and run.state == "success" for run in shop.runs()) == 1
    )


def test_pickled_task_can_be_retried_repeatedly(app, client, start_worker):
    app.conf.update(FORMATS["pickle"])
    shop = Orders(app, client)
    start_worker()
    id = shop.run(shop.price.s(2)).id
    for shop.broken in ({2}, set()):
        done = shop.retry(id)
        assert done.exit_code == 0, done.output
        id = done.stdout.strip()
        shop.drain()
    assert history_of(client, id, 1) == ["success"]


def test_large_dead_letter_is_skipped_only_after_errback(app, client, start_worker):
    safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    large = shop.double.si("x" * 10 * PREVIEW_MAX)
    shop.run(shop.price.s(2).on_error(shop.refund()) | large)
    result = shop.run(shop.price.s(2) | large)
    shop.broken = set()
    done = command(app, "redrive", "celery.failed")
    assert done.stdout.startswith("returned 1 message\nskipped 1 message")
    assert "errbacks already ran for 1 task: refund\n" in done.stdout
    shop.drain()
    assert result.state == "SUCCESS"


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_timeline_names_errback_that_prevents_retry(app, client, start_worker, compression):
    app.conf.task_compression = compression
    shop = Orders(app, client)
    start_worker()
    for step, is_named in (
        (shop.price.s(2).on_error(shop.refund()), True),
        (shop.price.s(2), False),
    ):
        id = shop.run(step | shop.double.s()).parent.id
        shown = CliRunner().invoke(task_commands, ["show", id, "--url", app.conf.broker_url])
        text = " ".join(shown.stdout.split())
        assert "A retry continues" in text and ("errbacks have run (refund)" in text) is is_named


def test_only_unreadable_tasks_have_a_summary(app, client):
    app.send_task("small", link_error=app.signature("refund"))
    app.send_task("pickled", serializer="pickle", link_error=(app.signature("refund"),))
    small, pickled = client.browse("celery", "ready").messages
    assert SUMMARY not in small.properties
    assert read_links(pickled.headers, "", pickled.properties).errbacks == ("refund",)
    for damaged in (pickled.properties[SUMMARY][:-1], "{}", 1):
        assert not read_links(pickled.headers, "", {SUMMARY: damaged}).is_known
    _, sent, _ = build_task_message(NewTask(task="large", args=["x" * PREVIEW_MAX]), "test")
    assert read_links(sent.headers, sent.body[:PREVIEW_MAX], sent.properties).is_known


@pytest.fixture
def short_queue(app):
    """The default queue holds one message, and dead-letters the others to `dead`."""
    arguments = {"x-max-length": 1, "x-dead-letter-exchange": "dead"}
    app.conf.task_queues = [queue := Queue("celery", queue_arguments=arguments)]
    with app.connection() as connection:
        for each in (queue, Queue("dead", Exchange("dead", "fanout"))):
            each(connection).declare()


def wait_for_letters(client, count):
    def has_settled():
        busy = any(q["departing"] or q["unfinalized"] for q in client.inspect("queues"))
        return not busy and len(client.browse("dead", "ready").messages) == count

    eventually(has_settled, WAIT_S, "the dead letters")


@pytest.mark.usefixtures("short_queue")
def test_dropped_task_is_skipped_only_after_errback(app, client, start_worker):
    shop = Orders(app, client)
    early = shop.price.s(1).on_error(shop.refund()).delay()  # before the queue has had a worker
    filler = shop.price.delay(1)
    wait_for_letters(client, 1)
    start_worker()
    assert filler.get(timeout=WAIT_S) == 1 and not shop.called
    assert command(app, "pause", "celery", confirm=()).exit_code == 0
    shop.price.s(3).on_error(shop.alert()).delay()
    filler = shop.price.delay(1)
    wait_for_letters(client, 2)
    eventually(lambda: shop.called == {"alert"}, WAIT_S, "the errback")
    assert command(app, "resume", "celery", confirm=()).exit_code == 0
    assert filler.get(timeout=WAIT_S) == 1
    done = command(app, "redrive", "dead")
    assert done.stdout.startswith("returned 1 message\nskipped 1 message"), done.output
    assert "errbacks already ran for 1 task: alert\n" in done.stdout
    assert early.get(timeout=WAIT_S) == 1


@pytest.mark.usefixtures("short_queue")
def test_dead_letters_that_are_not_tasks_are_redriven(app, client):
    for headers in ({}, {"task": "resize"}, {}):
        client.publish(Content({}, headers, b"\xff"), "", "celery")
    wait_for_letters(client, 2)
    assert command(app, "purge", "celery").exit_code == 0
    done = command(app, "redrive", "dead")
    assert (done.exit_code, done.stdout) == (0, "returned 2 messages\n")


def test_task_that_an_operator_set_aside_is_moved_back(app, client):
    shop = Orders(app, client)
    shop.price.s(1).on_error(shop.refund()).delay()
    client.declare_queue("celery.failed")
    assert command(app, "move", "celery", "--to", "celery.failed").exit_code == 0
    done = command(app, "move", "celery.failed", "--to", "celery")
    assert (done.exit_code, done.stdout) == (0, "moved 1 message\n")
