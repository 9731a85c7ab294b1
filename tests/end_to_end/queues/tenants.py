"""Publishes tasks and records runs for several fairness keys."""

from typing import Any

from broker.client import Client, Content, TaskFilter
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from tests.support.cluster import eventually

LATER = {"not_before_ms": 1 << 42}


def fill(client: Client, queue: str, counts: dict[Any, int]) -> None:
    client.declare_queue(queue)
    with client.pipeline() as pipeline:
        for key, count in counts.items():
            for _ in range(count):
                pipeline.publish(Content({}, {"x-key": key}, b""), routing_key=queue)


def ready_by_key(client: Client, queue: str) -> dict[str, int]:
    return {each.key: each.ready for each in client.queue_keys(queue).keys}


def record_runs(client: Client, queue: str, runs: list[tuple[str, EndState, int]]) -> None:
    """Report a run for each (fairness key, state, seconds), as a worker does."""
    fill(client, queue, {None: len(runs)})
    channel = client.channel()
    for number, (key, state, seconds) in enumerate(runs):
        delivery = channel.get(queue)
        end = TaskEnd("pay", f"{queue}-{number}", state, ran_us=seconds * 10**6, key=key)
        delivery.end = encode_end(end)
        delivery.ack()
    recorded = lambda: len(list(client.tasks.runs(TaskFilter(queue=queue))))  # noqa: E731
    eventually(lambda: recorded() == len(runs), 20, "the runs")
