"""Builds the error for a result that did not arrive in time, with the reason if it is known."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any, Final

from celery.exceptions import TimeoutError as CeleryTimeoutError

from broker.client import Client
from broker.client.queues.messages import Found
from broker.errors import RaftMQError
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.removed_tasks import BROWSED_MAX, TIMEOUT_S, unfinished_ids

EXPLAINED_S_MIN: Final = 1.0
"""A shorter timeout is taken for polling, and costs no lookup."""


def timeout_error(backend: Any, result: Any, timeout: float | None) -> Any:
    """Return Celery's `TimeoutError` for a task, chain or group that has not finished."""
    reason = ""
    if (timeout or 0) >= EXPLAINED_S_MIN:
        with suppress(RaftMQError, ResultsUnavailable):
            if backend.client.is_linked:
                reason = _why_waiting(backend.client, result)
    return CeleryTimeoutError(f"The operation timed out. {reason}".rstrip())


def _why_waiting(client: Client, result: Any) -> str:
    """Explain one of the result's tasks that no worker is going to take, or return ""."""
    traced = client.trace_tasks(
        list(islice(unfinished_ids(result), BROWSED_MAX)), timeout=TIMEOUT_S
    )
    places = [each for found in traced.values() for each in found if isinstance(each, Found)]
    if not (waiting := [each for each in places if each.state in ("ready", "scheduled")]):
        return ""
    queue = waiting[0].queue
    ids = [each.id for each in waiting if each.queue == queue][:BROWSED_MAX]
    messages = client.browse(queue, ids=ids, limit=len(ids), preview=0, timeout=TIMEOUT_S).messages
    for message in messages:
        if message.held:
            return f"Task {message.task}[{message.task_id}] is {message.held_text}."
    if client.declare_queue(queue, passive=True, timeout=TIMEOUT_S).consumers:
        return ""
    return f"No worker is consuming from queue {queue!r}."
