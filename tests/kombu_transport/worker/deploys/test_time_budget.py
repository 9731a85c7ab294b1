"""Tests of which time limits make a resumable task yield."""

from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, Task

from kombu_transport.worker.deploys.time_budget import TimeBudget
from raftmq import resumable

LIMIT = 1e-9
"""A limit that has always been reached."""


class Limited(Task):
    time_limit = LIMIT


def yields(settings=(), task=(), call=(), of_pool=(LIMIT, None)):
    """Send a task, and return whether a run of its message would yield."""
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.update({"task_time_limit": LIMIT, **dict(settings)})

        @resumable(app.task, bind=True, shared=False, **dict(task))
        def export(self): ...

        with app.connection_for_write() as connection:
            queue = connection.SimpleQueue("budget", no_ack=True)
            export.apply_async(queue=queue.queue, connection=connection, **dict(call))
            export.push_request(**queue.get(timeout=30).headers)
            queue.close()
        return TimeBudget(app.tasks[export.name], list(of_pool)).is_spent


def in_seconds(seconds):
    return datetime.now(UTC) + timedelta(seconds=seconds)


def test_task_yields_before_limit_of_application_or_worker():
    assert yields()
    assert yields({"task_time_limit": 3600, "task_soft_time_limit": LIMIT}, of_pool=(3600, LIMIT))
    assert yields({"task_time_limit": None})
    assert not yields({"task_time_limit": 3600}, of_pool=(3600, None))
    assert not yields({"task_time_limit": None}, of_pool=(None, None))


@pytest.mark.parametrize(
    "explicit",
    [
        {"task": {"time_limit": LIMIT}},
        {"task": {"soft_time_limit": LIMIT}},
        {"task": {"base": Limited}},
        {"settings": {"task_annotations": {"*": {"time_limit": LIMIT}}}},
        {"call": {"time_limit": LIMIT}},
        {"call": {"time_limit": 3600}},
    ],
    ids=str,
)
def test_explicit_limit_keeps_its_meaning(explicit):
    assert not yields(**explicit)


def test_retry_still_yields_although_it_repeats_limit_of_its_message():
    assert yields(call={"time_limit": LIMIT, "retries": 1})


def test_task_that_would_expire_in_its_queue_keeps_running():
    assert yields(call={"expires": in_seconds(3600)})
    assert not yields(call={"expires": in_seconds(4)})
