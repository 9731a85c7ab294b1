"""Lets a bootstep start after others without adding those that the application has removed."""

from collections.abc import Iterator, Sequence
from typing import Any

from celery.utils.imports import symbol_by_name


class PresentSteps:
    """A value for a bootstep's `requires`: the consumer's steps that are or extend `names`.

    It is evaluated when Celery builds the consumer. Importing the consumer any earlier would keep a
    custom pool from replacing its tracer.
    """

    def __init__(self, worker: Any, names: Sequence[str]) -> None:
        self._worker, self._names = worker, names

    def __iter__(self) -> Iterator[Any]:
        worker, names = self._worker, self._names
        blueprint = getattr(symbol_by_name(worker.consumer_cls), "Blueprint", None)
        steps = (*getattr(blueprint, "default_steps", names), *worker.app.steps["consumer"])
        wanted, present = set(map(symbol_by_name, names)), map(symbol_by_name, steps)
        return (step for step in present if wanted.intersection(getattr(step, "__mro__", ())))
