"""Tests of resumable tasks that need no cluster."""

import asyncio
import json
import sys
import uuid
from contextlib import suppress
from functools import partial

import pytest
from celery import Celery, Task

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


def test_run_interrupted_resumes_after_error_from_cleanup_and_warns(define):
    @define
    def untidy(self):
        try:
            items = count_up(self, 1)
        finally:
            items.clear()
        return "finished"

    with pytest.warns(RuntimeWarning, match="raised UnboundLocalError while it was being"):
        assert run_interrupted(untidy.s()) == "finished"


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_interruption_passes_through_task_group(define):
    @define
    def crawl(self):
        async def main():
            async with asyncio.TaskGroup():
                return count_up(self, 3)

        return asyncio.run(main())

    assert run_interrupted(crawl.s(), after=2) == [2]


@pytest.mark.parametrize("caught", [Exception, BaseException])
@pytest.mark.parametrize("reaction", ["return", "retry", "replace", "call again"])
def test_base_class_cannot_change_interruption(app, caught, reaction):
    handled, calls = [], []

    class Careful(Task):
        def __call__(self, *args, **kwargs):
            calls.append(self.request.retries)
            try:
                return super().__call__(*args, **kwargs)
            except caught as error:
                handled.append(error)
                if reaction == "retry":
                    self.retry()
                if reaction == "replace":
                    return self.replace(self.s(0))
                return self.run(*args, **kwargs) if reaction == "call again" else "swallowed"

    task = resumable(app.task, bind=True, shared=False, base=Careful)(count_up)
    assert run_interrupted(task.s(3), after=2) == [2]
    assert (calls, len(handled)) == ([0, 0], caught is BaseException)


def mailing(define, **choice):
    """Define a task that retries once with the rest of its list, and return what it has sent."""
    sent = []

    @define
    def mail(self, people):
        for index in range(self.progress or 0, len(people)):
            if people[index] == 2 and not self.request.retries:
                raise self.retry(args=[people[index:]], headers={"own": 1}, **choice)
            sent.append(people[index])
            self.checkpoint(index + 1)
        return sent

    return mail.s([0, 1, 2, 3, 4])


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize(("start_over", "sent"), [(True, [0, 1, 2, 3, 4]), (False, [0, 1, 4])])
def test_retry_starts_over_or_keeps_position(define, start_over, sent):
    assert run_interrupted(mailing(define, start_over=start_over)) == sent


def test_retry_with_other_arguments_is_rejected(define):
    with pytest.raises(InvalidArgument, match="start_over"):
        run_interrupted(mailing(define))


@pytest.mark.parametrize(
    ("choice", "outcome"),
    [({}, InvalidArgument), ({"start_over": True}, None), ({"start_over": False}, "half")],
)
def test_autoretry_with_other_arguments_needs_a_choice(app, choice, outcome):
    options = {"autoretry_for": (OSError,), "retry_kwargs": {"kwargs": {"size": 1}, **choice}}

    @resumable(app.task, bind=True, shared=False, **options)
    def shrink(self, size=9):
        if size == 9:
            self.checkpoint("half")
            raise OSError
        return self.progress

    result = shrink.apply()
    assert (type(result.result) if result.failed() else result.result) == outcome


def test_handler_cannot_retry_with_other_arguments(app):
    class Retrying(Task):
        def on_failure(self, *_):
            with pytest.raises(InvalidArgument):
                self.retry(args=[2])
            handled.append(self.request.args)

    handled = []
    resumable(app.task, bind=True, shared=False, base=Retrying)(count_up).apply(["one"])
    assert handled == [["one"]]


def test_retry_with_its_own_model_has_the_same_arguments(app):
    pydantic = pytest.importorskip("pydantic")

    def again(self, order):
        if not self.request.retries:
            raise self.retry(args=[order])
        return order.number

    again.__annotations__ = {"order": pydantic.create_model("Order", number=(int, ...))}
    task = resumable(app.task, bind=True, shared=False, pydantic=True)(again)
    assert task.apply([{"number": 7}]).get() == 7


def test_retry_compares_arguments_that_json_cannot_represent(define):
    @define
    def again(self, table):
        raise self.retry(args=[{(1, 2): "new"}])

    assert isinstance(again.apply([{(1, 2): "old"}]).result, InvalidArgument)


def test_retry_rejects_invalid_choice(define):
    with pytest.raises(InvalidArgument, match="start_over is 'no'"):
        run_interrupted(mailing(define, start_over="no"))


@pytest.mark.parametrize("change", ["none", "spelling", "in place"])
def test_retry_is_rejected_only_if_arguments_have_changed(define, change):
    @define
    def again(self, items, size=1):
        if change == "in place":
            items.pop()
        if not self.request.retries:
            raise self.retry(*([(), {"size": 1, "items": items}] if change == "spelling" else []))

    outcome = again.apply(([1, 2],)).result
    assert isinstance(outcome, InvalidArgument) if change == "in place" else outcome is None


@pytest.mark.parametrize("default", [[], [sentinel("ALL"), {(1, 2): lambda: 1}]])
def test_retry_ignores_defaults_of_omitted_arguments(define, default):
    @define
    def again(self, items, seen=default):
        seen.append(self.request.retries)
        if not self.request.retries:
            raise self.retry(args=[list(items)])
        return seen[-2:]

    assert again.apply(([1, 2],)).get() == [0, 1]


def test_run_interrupted_passes_unmodified_arguments_to_each_run(define):
    @define
    def consume(self, items):
        del items[: self.progress or 0]
        while items:
            items.pop(0)
            self.checkpoint((self.progress or 0) + 1)
        return self.progress

    assert run_interrupted(consume.s([1, 2, 3, 4])) == 4


def test_direct_call_of_same_task_has_own_checkpoints(define):
    @define
    def tree(self, is_root):
        return (tree(False), count_up(self, 1)) if is_root else count_up(self, 2)

    assert run_interrupted(tree.s(True)) == ([0, 1], [])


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
        (([1, {"by account": {7: 1}}],), InvalidArgument, "key that is not a string"),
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
    pytest.importorskip("sqlalchemy")
    output = run(sys.executable, "-m", "tests.kombu_transport.app.resumable_django", cwd=ROOT)
    assert json.loads(output) == {
        "commit": {"rows": [0, 1, 2], "hooks": [0, 1, 2], "starts": [None, 1, 2, 3]},
        "rollback": ["rolled back", None, "outer", "outer"],
        "two databases": [None, "both"],
        "mixed": [None, None, "both"],
    }
