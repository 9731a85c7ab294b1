"""Tests of resumable tasks that need no cluster."""

import json
import sys
import uuid
from contextlib import suppress
from functools import partial

import pytest
from celery import Celery

from broker.testing.celery_worker import running_worker
from raftmq import resumable, run_interrupted, unique
from raftmq.errors import ConfigError, ContentTooLarge, InvalidArgument
from tests.support.cluster import ROOT
from tests.support.commands import run


@pytest.fixture
def app():
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        yield app


@pytest.fixture
def define(app):
    return resumable(app.task, bind=True, shared=False)


def count_up(self, count):
    """Return the items of the last run."""
    items = []
    while (item := self.progress or 0) < count:
        items.append(item)
        self.checkpoint(item + 1)
    return items


def test_direct_and_eager_calls_run_through(define):
    task = define(count_up)
    assert [task(3), task.run(3), task.apply((3,)).get(), task(3)] == [[0, 1, 2]] * 4
    assert (task.acks_late, task.reject_on_worker_lost, task.progress) == (True, True, None)
    with pytest.raises(TypeError, match="count"):
        task.delay()
    with pytest.raises(ConfigError, match="thread that is running the task"):
        task.checkpoint(1)


@pytest.mark.slow
def test_task_runs_through_on_other_broker(app, define):
    task = define(count_up)
    with running_worker(app):
        assert task.delay(3).get(timeout=30) == [0, 1, 2]


def test_eager_retry_resumes(define):
    @define
    def retrying(self):
        if not self.request.retries:
            self.checkpoint("half")
            raise self.retry()
        return self.progress

    assert retrying.apply().get() == "half"


def test_run_interrupted_resumes_after_each_interruption(define):
    task = define(count_up)
    assert run_interrupted(task.s(8), after=3) == [6, 7]
    with pytest.raises(AssertionError, match="fewer than 9 checkpoints"):
        run_interrupted(task.s(8), after=9)
    with pytest.raises(TypeError):
        run_interrupted(task.s("eight"))
    with pytest.raises(ConfigError, match="signature"):
        run_interrupted(task)
    with pytest.raises(ConfigError, match="positive"):
        run_interrupted(task.s(8), after=0)


def test_run_interrupted_detects_task_that_ignores_its_progress(define):
    @define
    def forgetful(self):
        self.checkpoint(1)

    with pytest.raises(AssertionError, match="twice at the checkpoint 1"):
        run_interrupted(forgetful.s())


def test_run_interrupted_raises_error_from_cleanup(define):
    @define
    def untidy(self):
        try:
            items = count_up(self, 1)
        finally:
            items.clear()

    with pytest.raises(UnboundLocalError):
        run_interrupted(untidy.s())


def test_eager_child_does_not_inherit_checkpoint_with_headers(define):
    child = define(count_up)

    @define
    def parent(self):
        self.checkpoint(1)
        return child.apply((2,), headers=self.request.headers).result

    assert parent.apply().get() == [0, 1]


def test_task_cannot_swallow_interruption(define):
    items = []

    @define
    def careful(self):
        with suppress(BaseException):
            for item in range(self.progress or 0, 3):
                with suppress(Exception):
                    items.append(item)
                    self.checkpoint(item + 1)
            return "finished"

    assert (run_interrupted(careful.s()), items) == ("finished", [0, 1, 2])


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        (("x" * 65_535,), ContentTooLarge, "65537 bytes; the limit is 65536"),
        ((uuid.UUID(int=1),), InvalidArgument, "not a JSON value.*UUID"),
        ((float("nan"),), InvalidArgument, "not a JSON value"),
        ((1, "3"), InvalidArgument, "done is '3'"),
        ((1, 1, -1), InvalidArgument, "total is -1"),
    ],
)
def test_invalid_checkpoint_keeps_previous_one(define, arguments, error, text):
    @define
    def invalid(self):
        self.checkpoint("previous")
        with pytest.raises(error, match=text):
            self.checkpoint(*arguments)
        return self.progress

    assert invalid() == "previous"


@pytest.mark.parametrize("value", [0, "x" * 65_534, "caf\udce9", {"é": [2**70, None]}], ids=type)
def test_json_value_survives_interruption(define, value):
    @define
    def echo(self):
        return self.checkpoint(value) if self.progress is None else self.progress

    assert run_interrupted(echo.s()) == value


@pytest.mark.parametrize(
    ("definition", "text"),
    [
        (lambda task: resumable(task, bind=True, acks_late=False), "needs acks_late=True"),
        (lambda task: resumable(task, bind=True, reject_on_worker_lost=False), "needs reject_on"),
        (resumable, "bind=True"),
        (lambda task: resumable(count_up), "write @resumable"),
        (lambda task: resumable(task, bind=True)(unique(task)(count_up)), "with @unique"),
        (lambda task: unique(task)(resumable(task, bind=True)(count_up)), "both unique and"),
        (lambda task: unique(partial(resumable, task), bind=True)(count_up), "both unique and"),
        (lambda task: resumable(partial(unique, task), bind=True)(count_up), "both unique and"),
    ],
)
def test_invalid_definition_is_rejected(app, definition, text):
    with pytest.raises(ConfigError, match=text):
        definition(partial(app.task, shared=False))


@pytest.mark.slow
def test_checkpoints_follow_django_transactions():
    pytest.importorskip("django")
    output = run(sys.executable, "-m", "tests.kombu_transport.app.resumable_django", cwd=ROOT)
    assert json.loads(output) == {
        "commit": {"rows": [0, 1, 2], "hooks": [0, 1, 2], "starts": [None, 1, 2, 3]},
        "rollback": ["rolled back", None, "outer", "outer"],
        "two databases": [None, "both"],
    }
