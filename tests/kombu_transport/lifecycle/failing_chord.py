"""A chord whose parts fail until the test fixes them."""

from celery import chord
from celery.exceptions import ChordError
from click.testing import CliRunner

from broker.actions.tasks.retry_many import RunAgain
from broker.cli.commands.tasks import task as task_commands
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


class Orders(Shop):
    """Adds an errback that is sent as a task, and one that Celery calls directly."""

    def __init__(self, app, client):
        super().__init__(app)
        self.client, self.called = client, set()

        def refund():
            self.called.add("refund")
            if "refund" in self.broken:
                raise OSError

        def alert(request, exc, traceback):
            self.called.add("alert")

        self.refund = app.task(refund, name="refund", shared=False).si
        self.alert = app.task(alert, name="alert", shared=False).s

    def drain(self):
        def is_idle():
            states = ("ready", "checked_out", "ready", "checked_out")
            return not any(self.client.browse("celery", each).messages for each in states)

        self.app.tasks["celery.accumulate"].delay().get(timeout=WAIT_S, interval=0.01)
        eventually(is_idle, WAIT_S, "an empty queue")

    def run(self, workflow):
        result = workflow.delay()
        self.drain()
        return result

    def runs(self):
        return [run for run in self.client.tasks.runs() if not run.task.startswith("celery.")]

    def retry(self, *words):
        return CliRunner().invoke(
            task_commands, ["retry", *words, "--url", self.app.conf.broker_url]
        )

    def preview(self, **fields):
        fields = fields or {"since": "1h"}
        return RunAgain(**fields, skip_errbacks=False, dry_run=True).act(self.client)


def failures(client):
    return [run for run in client.tasks.runs(TaskFilter()) if run.error == "KeyError"]
