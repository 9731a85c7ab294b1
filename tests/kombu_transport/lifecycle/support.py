"""Helpers for the tests of individual lifecycle features."""

from broker.client import Client, TaskFilter
from tests.support.cluster import eventually

WAIT_S = 30.0


def echo(value=None):
    return value


def define(app, function=echo, name="work", **options):
    return app.task(function, name=f"lifecycle.{name}", shared=False, lazy=False, **options)


def lose_next_task(url: str, queue: str = "celery", **options) -> tuple[int, int]:
    """Simulate a worker that starts the next task and then disconnects.

    `options` are passed to the consumer. Returns the message's publish time and id.
    """
    deliveries = []
    with Client(url) as client:
        channel = client.channel()
        channel.set_prefetch(1)
        consumer = channel.consume(queue, on_delivery=deliveries.append, **options)
        assert client.dispatch(timeout=WAIT_S)
        channel.cancel(consumer)
        channel.begin(deliveries[0])
    return deliveries[0].message.sent_ms, deliveries[0].message.id


def history_of(client: Client, task_id: str, count: int) -> list[str]:
    """Wait for `count` runs of a task, and return the states of all runs, oldest first."""

    def outcomes() -> list[str]:
        runs = client.tasks.runs(TaskFilter(task_id=task_id))
        return [run.state for run in sorted(runs, key=lambda run: (run.sent_ms or 0, run.ended_ms))]

    eventually(lambda: len(outcomes()) >= count, WAIT_S, f"{count} runs")
    return outcomes()
