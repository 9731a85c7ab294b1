"""A chord whose parts fail until the test fixes them."""

from __future__ import annotations

from celery import chord
from celery.exceptions import ChordError

from broker.client import TaskFilter
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually


class Shop:
    """A chord whose parts fail while their number is in `broken`."""

    def __init__(self, app):
        self.app, self.broken, self.bodies = app, {2, 4}, []

        def price(number):
            if number in self.broken:
                raise KeyError(number)
            return number

        def total(values):
            self.bodies.append(values)
            return sum(values)

        def double(value):
            return 2 * value

        self.price = app.task(price, name="lifecycle.price", shared=False)
        self.total = app.task(total, name="lifecycle.total", shared=False)
        self.double = app.task(double, name="lifecycle.double", shared=False)

    def fail(self, client):
        header = [
            self.price.s(1),
            self.price.s(2),
            self.price.s(3),
            self.price.s(4) | self.double.s(),
        ]
        result = chord(header, self.total.s())()
        error = result.get(timeout=WAIT_S, propagate=False)
        assert isinstance(error, ChordError) and "KeyError" in str(error)
        eventually(lambda: len(failures(client)) == 2, WAIT_S, "both failures in the history")
        return result

    def settle(self):
        """Wait until the worker has run all tasks sent so far, and their follow-up tasks."""
        for _ in range(3):
            self.double.delay(0).get(timeout=WAIT_S)


def failures(client):
    return [run for run in client.tasks.runs(TaskFilter()) if run.error == "KeyError"]
