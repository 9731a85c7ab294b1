"""Fills the task history of a running cluster without running tasks."""

import os
from uuid import uuid4

from broker.client import Client, Content
from broker.protocol import encode_content
from broker.wire.task_ends import EndState, KeptMessage, TaskEnd
from broker.wire.tasks import HISTORY_BYTES_LEAST, HISTORY_MS
from tests.support.cluster import Cluster, eventually


def record_run(
    client: Client, queue: str, task: str, id: str, *, fails: bool = False, size: int = 0
) -> None:
    """Record a run whose message has a random body of `size` bytes."""
    payload = encode_content(Content({}, {"task": task, "id": id}, os.urandom(size)))
    state = EndState.FAILURE if fails else EndState.SUCCESS
    client.tasks.record(queue, TaskEnd(task, id, state, kept=KeptMessage("", queue, 0, payload)))


def fill_history(client: Client, queue: str, *, failures: bool) -> None:
    """Lower the size limit, and add runs of one kind until the oldest ones have been deleted."""
    client.tasks.keep(bytes_max=HISTORY_BYTES_LEAST)
    for number in range(30):
        record_run(
            client, queue, "filler", f"filler-{failures}-{number}", fails=failures, size=50_000
        )

    def has_deleted() -> bool:
        size = client.tasks.size()
        since_ms = size.failures_since_ms if failures else size.runs_since_ms
        return bool(since_ms) and size.bytes < size.bytes_max

    eventually(has_deleted, 60, "the history to shrink")


def enable_history(single: Cluster, keep_ms: int = HISTORY_MS) -> None:
    """Enable a node's history, and wait for the next tick, when its shards record runs again."""
    with Client(f"{single.url.rstrip('/')}/{uuid4().hex}") as client:
        client.tasks.keep(keep_ms=keep_ms)

        def is_recorded() -> bool:
            record_run(client, "probe", "probe", uuid4().hex)
            return bool(list(client.tasks.runs()))

        eventually(is_recorded, 60, "the history to record a run")
