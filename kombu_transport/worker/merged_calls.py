"""Finalizes deduplicated (merged) calls by giving them the result of the first call."""

from __future__ import annotations

import time
from typing import Any, Final

from celery import states
from celery.exceptions import TaskRevokedError
from celery.worker import state as worker_state

from broker.client import Client, TaskFilter
from broker.task_model.status import result_time_ms
from broker.wire.queues import DEATHS, Ending, removal_reason
from kombu_transport.worker.evidence import is_live, stored_result
from kombu_transport.worker.finalization import Action, Finalization, Signal
from kombu_transport.worker.follow_ups import successor_senders
from kombu_transport.worker.workflows import needs_value

CHECKS_MIN: Final = 3
"""Minimum number of times that a deduplicated call checks for the first call's result, which may
not have been stored yet.
"""
CHECKS_MAX: Final = 10_000
"""Maximum number of checks, about a day's worth, before a deduplicated call stops waiting."""
MERGES_MAX: Final = 100
"""Maximum number of successive merges that are followed. Beyond it, the call is revoked."""


def check_first_call(job: Finalization) -> Action:
    """Decide how to finalize a deduplicated call, based on the call that it was merged into.

    If that first call has a final state, it is copied. Otherwise the deduplicated call keeps
    waiting, or is revoked with an explanation if no result can be expected.
    """
    request, message = job.request, job.request.message
    first, checks = message.delivery.message.detail, message.delivery.count
    if job.unsent is not None:  # an earlier attempt already found a successful result
        return Action.STORE
    if request.id in worker_state.revoked:
        job.result, job.calls_errbacks = TaskRevokedError("revoked"), False
        return Action.STORE
    meta = stored_result(request, first)
    may_wait = checks < CHECKS_MAX
    if may_wait and _predates_redrive(meta, message) and _is_unfinished(message.client, first):
        return Action.REQUEUE
    if meta["status"] in states.READY_STATES:
        job.state, job.result, job.signal = meta["status"], meta["result"], Signal.NONE
        job.traceback = meta.get("traceback")
        if job.state == states.SUCCESS:
            job.unsent = successor_senders(request, job.result)
        return Action.STORE
    if checks < CHECKS_MIN or (may_wait and _is_unfinished(message.client, first)):
        return Action.REQUEUE
    outcome = _last_outcome(message.client, first)
    if outcome == "ignored" and may_wait and not request.ignore_result:
        return Action.REQUEUE  # the task replaced itself, and its replacement stores the result
    if outcome == "success" and request.ignore_result and not needs_value(request._context):
        job.state, job.result, job.signal = states.SUCCESS, None, Signal.NONE
        job.unsent = successor_senders(request, None)
    else:
        finished = f"ended as {outcome} but " if outcome else ""
        job.result = TaskRevokedError(f"merged into {first}, which {finished}has no stored result")
    return Action.STORE


def _predates_redrive(meta: dict[str, Any], message: Any) -> bool:
    """Return whether a result is a failure that was stored before this message was redriven."""
    return (
        DEATHS in message.headers
        and meta["status"] in states.PROPAGATE_STATES
        and (result_time_ms(meta, time.time()) or 0) <= message.delivery.message.sent_ms
    )


def _last_outcome(client: Client, task_id: str) -> str:
    """Return how a task's last run ended, following it if its retry was merged into another."""
    for _ in range(MERGES_MAX):
        runs = client.tasks.history(TaskFilter(task_id=task_id), limit=1, check_gap=False).runs
        if not runs or runs[0].state != "merged":
            return runs[0].state if runs else ""
        task_id = runs[0].message.removeprefix(removal_reason(Ending.MERGED, ""))
    return "merged"


def _is_unfinished(client: Client, task_id: str) -> bool:
    """Return whether a task is queued, running or pending finalization."""
    # The broker does not keep the message while a 0.1.0 worker runs it, so check worker reports
    # too.
    return any(map(is_live, client.trace_task(task_id))) or any(
        running == task_id
        for session in client.inspect("sessions")
        if session["connected"]
        for running, *_ in session["info"].get("tasks", ())
    )
