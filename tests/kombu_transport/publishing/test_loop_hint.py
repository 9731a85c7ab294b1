"""Tests of the hint that follows a long loop of `delay()`."""

import sys
import threading
import weakref

import pytest
from celery import Celery, Task, group
from celery.beat import Scheduler

from kombu_transport.publishing import loop_hint
from raftmq import publish_together

pytestmark = pytest.mark.slow

SAMPLE = 5
MANY = range(6 * SAMPLE)


def work():
    pass


class CustomTask(Task):
    def apply_async(self, *args, **options):
        return super().apply_async(*args, **options)


@pytest.fixture
def task(single):
    with Celery(broker=single.url, set_as_current=False) as app:
        app.conf.task_default_queue = "loop-hint"
        yield app.task(work, base=CustomTask, shared=False)


@pytest.fixture
def hints(monkeypatch, caplog):
    if sys.gettrace() is not None:
        pytest.skip("there is no hint under a debugger or coverage tool")
    monkeypatch.setattr(loop_hint, "CALLS_PER_SAMPLE", SAMPLE)
    monkeypatch.setattr(loop_hint, "_calls", loop_hint._ThreadCalls())
    monkeypatch.setattr(loop_hint, "_logged", threading.Lock())
    return lambda: [text for text in caplog.messages if "publish_together" in text]


def test_long_loop_logs_one_hint_with_its_location(task, hints):
    for sent in MANY:
        assert len(hints()) == (sent >= 2 * SAMPLE)
        task.delay()
    assert hints()[0].startswith(f"{__file__}:")


def test_slow_loop_logs_no_hint(task, hints, monkeypatch):
    monkeypatch.setattr(loop_hint, "SAMPLE_GAP_S_MAX", 0.0)
    for _ in MANY:
        task.delay()
    assert not hints()


@pytest.mark.parametrize("calls", [1, SAMPLE])
def test_busy_server_logs_no_hint_and_frees_its_requests(task, hints, calls):
    def view(request):
        for _ in range(calls):
            task.delay()
        return weakref.ref(request)

    task.delay()  # connects
    for _ in MANY:
        request = view(set())
        assert request() is None
    assert not hints()


def test_tasks_that_celery_sends_log_no_hint(task, hints):
    scheduler = Scheduler(task.app, lazy=True)
    entry = scheduler.Entry("entry", task.name, schedule=1, app=task.app)
    for _ in MANY:
        scheduler.apply_entry(entry)
    assert loop_hint._calls.count == len(MANY)
    assert not hints()


@pytest.mark.parametrize("mandatory", [False, True])
def test_batch_logs_no_hint(task, hints, mandatory):
    with publish_together(task.app):
        for _ in MANY:
            task.apply_async(mandatory=mandatory)
    assert not hints()


@pytest.mark.parametrize("batch_groups", [False, True])
def test_group_logs_no_hint(task, hints, batch_groups):
    task.app.conf.broker_transport_options = {"batch_groups": batch_groups}
    group([task.s() for _ in MANY]).delay()
    assert not hints()
