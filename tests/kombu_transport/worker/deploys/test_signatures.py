"""Tests of which calls a worker accepts for each way of defining a task."""

import functools
from datetime import timedelta

import pytest
from celery import Celery, Task

from broker.errors import ConfigError
from kombu_transport.config.options import parse
from kombu_transport.worker.deploys.signatures import call_check, code_version
from raftmq import resumable


class Injecting(Task):
    def __call__(self, *args, **kwargs):
        return self.run("database", *args, **kwargs)


def inject(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("database", *args, **kwargs)

    return wrapper


def old(self, order): ...


def new(self, order, currency=object()): ...  # noqa: B008  its repr must not affect the version


def as_class(run, base=Task, **attributes):
    app = Celery(set_as_current=False)
    return app.register_task(type("Pay", (base,), {"name": "pay", "run": run, **attributes})())


def with_pydantic(run, decorator=lambda task, **options: task(**options), **options):
    pytest.importorskip("pydantic")
    app = Celery(set_as_current=False)
    decorator(app.task, name="pay", pydantic=True, shared=False, **{"bind": True, **options})(run)
    return app.tasks["pay"]


@pytest.mark.parametrize(
    "define",
    [
        as_class,
        functools.partial(as_class, autoretry_for=(OSError,)),
        lambda run: as_class(lambda *_: None, __call__=run),
        with_pydantic,
        functools.partial(with_pydantic, autoretry_for=(OSError,)),
        functools.partial(with_pydantic, decorator=resumable),
    ],
    ids=["class", "class-autoretry", "class-call", "pydantic", "pydantic-autoretry", "resumable"],
)
def test_changed_signature_is_checked_and_changes_code_version(define):
    before, after = define(old), define(new)
    call_check(before).check(1)
    call_check(after).check(1, currency="EUR")
    with pytest.raises(TypeError, match="currency"):
        call_check(before).check(1, currency="EUR")
    assert code_version(define(old).app) == code_version(before.app) != code_version(after.app)


def test_unbound_pydantic_task_is_checked():
    check = call_check(with_pydantic(old, bind=False)).check
    check(1, 2)
    with pytest.raises(TypeError):
        check(1)


@pytest.mark.parametrize("define", [as_class, with_pydantic])
def test_task_with_injected_arguments_is_not_checked(define):
    def run(self, database, order): ...

    for task in (define(run, base=Injecting), define(inject(run)), define(run, typing=False)):
        call_check(task).check(1)


def test_code_version_ignores_default_values():
    def same(self, order, currency=object()): ...  # noqa: B008  another repr than in `new`

    assert code_version(as_class(same).app) == code_version(as_class(new).app)


def test_waiting_time_is_given_in_seconds_or_as_timedelta():
    assert parse({"unknown_task_wait": timedelta(hours=1)}).unknown_task_wait == 3600
    with pytest.raises(ConfigError, match="a number of seconds or a timedelta, not '1h'"):
        parse({"unknown_task_wait": "1h"})
