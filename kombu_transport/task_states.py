"""Finds the state of a task. Celery itself reports `PENDING` for waiting and for unknown tasks.

the result backend has a final state   -> that state: SUCCESS, FAILURE, REVOKED, ...
the task's message is in the broker
    scheduled                          -> SCHEDULED    until `due`
    ready, or moving to another queue  -> QUEUED
    checked out                        -> CHECKED_OUT  by `worker` since `since`; or STARTED
    its worker went away               -> LOST         with `worker`, until another one ends it
    dead                               -> DEAD         because of `reason`
its message was removed, and no worker has ended the task yet
    expired, purged, revoked, ...      -> REVOKED      because of `reason`
    by deduplication                   -> MERGED       `reason` names the call that does its work
the result backend has another state   -> that state: STARTED, RETRY, ...
neither knows the task                 -> UNKNOWN
"""

from __future__ import annotations

from datetime import datetime, timezone
from typing import Any, Final

import msgspec
from celery import states

from broker.client import Client, MessageView
from broker.client.queues.messages import Removed
from broker.client.tasks.past import lost_with
from broker.wire.queues import Ending, why_ended
from kombu_transport.app_client import client_of

QUEUED: Final = "QUEUED"
SCHEDULED: Final = "SCHEDULED"
CHECKED_OUT: Final = "CHECKED_OUT"
DEAD: Final = "DEAD"
LOST: Final = "LOST"
MERGED: Final = "MERGED"
UNKNOWN: Final = "UNKNOWN"

_STATES = {
    "checked_out": CHECKED_OUT,
    "ready": QUEUED,
    "departing": QUEUED,
    "scheduled": SCHEDULED,
    "parked": DEAD,
}
"""The state of a task by the state of its message. If the task has several messages, the first
state in this order counts."""

ATTEMPTS: Final = 3
"""Number of attempts if the message is gone at the second request and there is no result yet."""


class TaskState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a task. Times are aware, in UTC, exact to about a second."""

    id: str
    state: str  #: see the module's description
    result_state: str  #: the state in the result backend; PENDING if it does not know the task
    name: str = ""  #: name of the task
    queue: str = ""  #: the queue with its message
    due: datetime | None = None  #: when a scheduled message becomes ready
    worker: str = ""  #: that holds it, or with which it was lost; host:pid if it does not report
    since: datetime | None = None  #: since when the worker holds it, or is gone
    deliveries: int = 0  #: deliveries so far
    reason: str = ""  #: why the message is dead, or was removed


def task_state(app: Any, task_id: str) -> TaskState:
    """Ask the broker and the result backend of a Celery application about a task.

    This takes one request to the broker if the task has no message, a few if it has one, and one to
    the result backend. Raise as `client_of` does, and the errors of the result backend.
    """
    seen, worker, since_ms, result_state = None, "", None, states.PENDING
    with client_of(app) as client:
        for _ in range(ATTEMPTS):
            traced = client.trace_task(task_id)
            removed = [one for one in traced if isinstance(one, Removed)]
            found = [one for one in traced if not isinstance(one, Removed)]
            found.sort(key=lambda one: list(_STATES).index(one.state))
            seen = client.message(found[0].queue, found[0].id) if found else None
            worker, since_ms = _worker_of(client, seen) if seen is not None else ("", None)
            # Ask for the result last. If the task has ended meanwhile, its result is there.
            result_state = _result_state(app, task_id)
            if seen is not None or not found or result_state in states.READY_STATES:
                break
    is_idle = seen is None or seen.state == "parked" or bool(seen.deaths and not seen.holder)
    if removed and is_idle and result_state not in states.READY_STATES:
        return TaskState(
            id=task_id,
            state=MERGED if removed[0].ending == Ending.MERGED else states.REVOKED,
            result_state=result_state,
            queue=removed[0].queue,
            reason=why_ended(removed[0].ending, removed[0].detail),
        )
    if seen is None or result_state in states.READY_STATES:
        known = result_state != states.PENDING
        return TaskState(
            id=task_id, state=result_state if known else UNKNOWN, result_state=result_state
        )
    state = _STATES[seen.state]
    if seen.lost:
        state = LOST
    elif seen.revoked:
        state = states.REVOKED
    if state == CHECKED_OUT and (seen.running or result_state == states.STARTED):
        state = states.STARTED
    return TaskState(
        id=task_id,
        state=state,
        result_state=result_state,
        name=seen.task,
        queue=seen.queue,
        due=_time(seen.due_ms),
        worker=worker,
        since=_time(since_ms),
        deliveries=seen.deliveries,
        reason=seen.reason,
    )


def _result_state(app: Any, task_id: str) -> str:
    try:
        meta = app.backend.get_task_meta(task_id)
    except (NotImplementedError, AttributeError):  # no result backend
        return str(states.PENDING)
    return str(meta["status"])


def _worker_of(client: Client, seen: MessageView) -> tuple[str, int | None]:
    """Return who holds a message, and since when; or with whom its task was lost, and when."""
    if seen.lost and (gone := lost_with(client, [(seen.queue, seen.id)])) is not None:
        return gone.worker, gone.at_ms
    holder = seen.holder
    if holder is None:
        return "", None
    for session in client.inspect("sessions"):
        if session["id"] == holder.session and "worker" in session["info"]:
            return str(session["info"]["worker"]), holder.since_ms
    return f"{holder.host}:{holder.pid}", holder.since_ms


def _time(ms: int | None) -> datetime | None:
    return None if not ms else datetime.fromtimestamp(ms / 1000, timezone.utc)
