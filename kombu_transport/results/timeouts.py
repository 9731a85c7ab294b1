"""Builds the error for a result that did not arrive in time, with the reason if it is known."""

import time
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from celery.exceptions import TimeoutError as CeleryTimeoutError

from broker.client import Client
from broker.client.queues.messages import Found
from broker.client.queues.statuses import own_queues
from broker.errors import RaftMQError
from broker.escaping import escape_line
from broker.wire.queues import KEPT_QUEUES
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.removed_tasks import BROWSED_MAX, unfinished_ids

EXPLAINED_S_MIN: Final = 1.0
"""A shorter timeout is taken for polling, and costs no lookup."""
LOOKUPS_S: Final = 0.5
"""Time by which the search for a reason may delay the error."""


def timeout_error(backend: Any, result: Any, timeout: float | None) -> Any:
    """Return Celery's `TimeoutError` for a task, chain or group that has not finished."""
    reason = ""
    if (timeout or 0) >= EXPLAINED_S_MIN:
        with suppress(RaftMQError, ResultsUnavailable):
            if backend.client.is_linked:
                reason = _why_waiting(backend.client, result)
    return CeleryTimeoutError(f"The operation timed out. {escape_line(reason)}".rstrip())


def _why_waiting(client: Client, result: Any) -> str:
    """Explain one of the result's tasks that no worker is going to take, or return ""."""
    deadline = time.monotonic() + LOOKUPS_S

    def left_s() -> float:
        return max(0.001, deadline - time.monotonic())

    traced = client.trace_tasks(list(islice(unfinished_ids(result), BROWSED_MAX)), timeout=left_s())
    places = [each for found in traced.values() for each in found if isinstance(each, Found)]
    places = [each for each in places if each.queue not in KEPT_QUEUES]
    if not (waiting := [each for each in places if each.state in ("ready", "scheduled")]):
        return ""
    queue = waiting[0].queue
    ids = [each.id for each in waiting if each.queue == queue][:BROWSED_MAX]
    for each in client.browse(queue, ids=ids, limit=len(ids), preview=0, timeout=left_s()).messages:
        if each.held or each.due_ms:
            state = each.held_text if each.held else "scheduled for later"
            return f"Task {each.task}[{each.task_id}] is {state}."
    # A passive declaration would keep the queue from expiring.
    statuses = own_queues(client, queue, timeout=left_s())
    if any(each.paused_by_restore for each in statuses):
        return "Delivery is paused after a restore, until you run `raftmq cluster resume`."
    if any(each.is_paused for each in statuses):
        return f"Queue {queue!r} is paused."
    is_idle = any(not (each.consumers or each.is_uncounted) for each in statuses)
    return f"No worker is consuming from queue {queue!r}." if is_idle else ""
