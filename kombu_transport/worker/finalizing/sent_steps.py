"""Proves that a lost run has succeeded, from the next step of its chain that it has sent.

Celery sends that step before it stores the result, and a task without errbacks makes no claim in
between. If it were kept as lost, its retry would run the rest of the chain a second time.
"""

from contextlib import suppress
from typing import Any, Final

from billiard.exceptions import WorkerLostError
from celery import states
from kombu.utils import json

from broker.client import Client, TaskFilter
from broker.errors import Refused
from broker.tasks.model.status import SLACK_MS
from broker.tasks.model.workflows import TASK, parse_links, parse_signature
from broker.wire.queues import MessageView
from broker.wire.task_ends import REQUEUE_ERRORS, EndState
from kombu_transport.publishing.broker_requests import live_messages
from kombu_transport.worker.outcome.facts import VALUE_LOST, Signal, TaskOutcome

BODY_MAX: Final = 65_536
"""Size of the largest message from which a return value is recovered."""
RETURNED: Final = "its process was lost after the task had returned"

_CONTINUING: Final = ("retry", "ignored", *REQUEUE_ERRORS)
"""States of earlier runs that leave a call's next step to a later one."""


def outcome_from_next_step(request: Any) -> TaskOutcome | None:
    """Return the outcome of a run that has certainly sent its next step, or else None."""
    steps, _ = parse_links({"chain": request._context.chain})
    step = parse_signature(steps[0] if steps else None)
    next_id = step.options.get("task_id")
    if step.kind != TASK or not isinstance(next_id, str) or next_id == request.id:
        return None
    client, since_ms = request.message.client, _since_ms(request)
    try:
        # A message enters the history as it leaves its queue, so the queues are read first.
        queued = _queued(client, next_id, request.id, since_ms)
        has_sent = queued is not None or has_run_after(request, next_id)
        if not has_sent or _may_be_reused(client, request):
            return None
    except Refused:  # the worker's role may not allow these reads
        return None
    values = _known_value(request) or _added_arguments(queued, steps[0])
    if len(values) == 1:
        return TaskOutcome(states.SUCCESS, values[0], EndState.SUCCESS, RETURNED, Signal.SUCCESS)
    error = WorkerLostError(VALUE_LOST)
    return TaskOutcome(states.FAILURE, error, EndState.SUCCESS, VALUE_LOST, Signal.FAILURE)


def _queued(client: Client, task_id: str, parent_id: str, since_ms: int) -> MessageView | None:
    for place in live_messages(client, task_id):
        view = client.message(place.queue, place.id, preview=BODY_MAX)
        if view and view.headers.get("parent_id") == parent_id and view.published_ms >= since_ms:
            return view
    return None


def has_run_after(request: Any, task_id: str) -> bool:
    """Return whether the history has a run of a task that the request's message has sent."""
    since_ms = _since_ms(request)
    wanted = TaskFilter(task_id=task_id, parent_id=request.id, since_ms=max(0, since_ms))
    runs = request.message.client.tasks.history(wanted, check_gap=False).runs
    return any((each.sent_ms or 0) >= since_ms for each in runs)


def _since_ms(request: Any) -> int:
    return int(request.message.delivery.message.sent_ms - SLACK_MS)


def _may_be_reused(client: Client, request: Any) -> bool:
    """Return whether another call with the same ID may have sent the step."""
    if len(live_messages(client, request.id)) > 1:
        return True
    page = client.tasks.history(TaskFilter(task_id=request.id), limit=1000, check_gap=False)
    return page.next is not None or any(each.state not in _CONTINUING for each in page.runs)


def _known_value(request: Any) -> tuple[Any, ...]:
    """Return the value to store, as one item, if the task's own message determines it."""
    if request.ignore_result:
        return (None,)
    if request.name == "celery.accumulate":  # it returns a replacing group's results
        return (request.task.run(*request.args, **request.kwargs),)
    return ()


def _added_arguments(view: MessageView | None, signature: Any) -> tuple[Any, ...]:
    """Return the arguments that Celery has put before the signature's own, if they can be read."""
    if view is None or view.body_bytes > BODY_MAX or view.headers.get("compression"):
        return ()
    if view.properties.get("content_type") == "application/json":
        with suppress(ValueError, LookupError, TypeError):
            args = json.loads(view.body)[0]
            return tuple(args[: len(args) - len(signature.get("args") or ())])
    return ()
