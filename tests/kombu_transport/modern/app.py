"""An application that declares its tasks in all the ways that current Python and Celery allow."""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

from celery import Celery, Task
from celery.worker.request import Request
from pydantic import BaseModel

import raftmq
from tests.kombu_transport.modern import lazy_annotations as lazy
from tests.support.celery_app import URL

if TYPE_CHECKING:
    from collections.abc import Sequence

T = TypeVar("T")


class Order(BaseModel):
    amounts: list[int]


class Receipt(BaseModel, Generic[T]):
    total: T


class Typed(Task, Generic[T]):
    pass


@dataclass  # which makes it unhashable
class Scale:
    factor: int
    __name__ = "scale"

    def __call__(self, number: int = 2) -> int:
        return self.factor * number

    def method(self, number: int) -> int:
        return self(number)


class OwnRequest(Request):
    def __init__(self, *args: object, **options: object) -> None:
        super().__init__(*args, **options)
        self._start = self._finish = self.lifecycle = self.signum = 0.0


class FixedRequest(Task):
    @property
    def Request(self):
        return Request


class OnlyCall(Task):
    name = "only __call__"

    @property
    def run(self):
        raise RuntimeError("this class has no run")

    def __call__(self, number):
        return 3 * number


def multiply(factor: int, number: int = 2) -> int:
    return factor * number


def total(numbers: Sequence[int]) -> int:
    return sum(numbers)


def bound_total(self, numbers: Sequence[int]) -> int:
    return sum(numbers)


def first(items: Sequence[T], /, *, default: T | None = None) -> T | None:
    return next(iter(items), default)


def check_out(order: Order) -> Receipt[int]:
    return Receipt[int](total=sum(order.amounts))


def with_factor(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(3, *args, **kwargs)

    return wrapper


class Partial(functools.partial):
    """Celery's decorator rejects a plain partial, because its `__call__` is compiled."""

    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


def named_partial(function, *args):
    return functools.update_wrapper(Partial(function, *args), function)


TASKS = {  # the function, its options, the arguments of a call, and its value
    "string annotations": (total, {}, [[1, 5]], 6),
    "bound and retried": (bound_total, {"bind": True, "autoretry_for": (OSError,)}, [[1, 5]], 6),
    "generic": (first, {"base": Typed}, [[6, 1]], 6),
    "pydantic": (check_out, {"pydantic": True}, [{"amounts": [1, 5]}], {"total": 6}),
    "callable object": (Scale(3), {}, [], 6),
    "untyped callable object": (Scale(3), {"typing": False}, [2], 6),
    "method": (Scale(3).method, {}, [2], 6),
    "partial": (named_partial(multiply, 3), {}, [2], 6),
    "complete partial": (named_partial(multiply, 3, 2), {}, [], 6),
    "single dispatch": (functools.singledispatch(multiply), {}, [3, 2], 6),
    "injected argument": (with_factor(multiply), {}, [2], 6),
    "own request class": (multiply, {"Request": OwnRequest}, [3], 6),
    "fixed request class": (multiply, {"base": FixedRequest}, [3], 6),
}
RUN_METHODS = {  # the `run` of a task class, the arguments of a call, and its value
    "plain partial": (functools.partial(multiply, 3), [2], 6),
    "cached": (functools.cache(multiply), [3, 2], 6),
    "compiled": (max, [1, 6], 6),
}
DECORATED = {"string annotations": bound_total}
"""Bound functions for each of RaftMQ's decorators, all of which sum their `numbers`."""

TASKS |= {
    "lazy annotations": (lazy.total, {}, [[1, 5]], 6),
    "lazy and retried": (lazy.bound_total, TASKS["bound and retried"][1], [[1, 5]], 6),
    "lazy callable object": (lazy.Total(), {"typing": False}, [[1, 5]], 6),
    "lazy partial": (named_partial(lazy.bound_total, None), {}, [[1, 5]], 6),
    "type parameters": (lazy.first, {}, [[6, 1]], 6),
}
RUN_METHODS["lazy and cached"] = functools.cache(lazy.count), ["abcdef"], 6
DECORATED["lazy annotations"] = lazy.bound_total

CALLS = {name: row[-2:] for name, row in (TASKS | RUN_METHODS).items()}
CALLS[OnlyCall.name] = [2], 6
DECORATORS = {
    "unique": functools.partial(raftmq.unique, key="numbers"),
    "singleton": functools.partial(raftmq.singleton, key="numbers"),
    "resumable": raftmq.resumable,
}


def bound_order_total(self: Task, order: Order) -> int:
    return sum(order.amounts)


def create_app(url):
    app = Celery("modern", broker=url, backend=url, set_as_current=False)
    for name, (function, options, _, _) in TASKS.items():
        app.task(name=name, shared=False, **options)(function)
    for name, (run, _, _) in RUN_METHODS.items():
        app.register_task(type("Run", (Task,), {"name": name, "run": staticmethod(run)})())
    app.register_task(type("Call", (OnlyCall,), {})())  # a class is bound to one application
    for decorator in DECORATORS if url.startswith("raftmq") else ():
        for name, function in DECORATED.items():
            task = functools.partial(app.task, name=f"{decorator} {name}", shared=False)
            DECORATORS[decorator](task, bind=True)(function)
    if url.startswith("raftmq"):
        task = functools.partial(app.task, name="resumable with Pydantic", shared=False)
        raftmq.resumable(task, bind=True, pydantic=True)(bound_order_total)
    return app


if URL in os.environ:
    app = create_app(os.environ[URL])
