"""Brings rows of the history, messages and stored results into one form."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

from broker.actions.story import views
from broker.actions.story.views import TaskLine, TaskList
from broker.queues.timeline import REASONS
from broker.wire.followers import followers_in
from broker.wire.queues import FAILED_TASKS, MessageView
from broker.wire.redaction import redact
from broker.wire.task_ends import (
    MESSAGE_MAX,
    STATE_NAMES,
    TRACEBACK_MAX,
    EndState,
    Follower,
    TaskEnd,
    cut,
    end_of,
    name_of,
)
from broker.wire.task_json import UNREADABLE, decode_task_json
from broker.wire.tasks import EndedTask

_ORDER: Final = (views.DEAD, *views.BROKEN, *views.UNCOUNTED, *views.UNDER_WAY)
_LAST: Final = ("merged", "success")


class Trace(NamedTuple):
    """One sign of a task."""

    line: TaskLine
    followers: tuple[Follower, ...] = ()


class SeenWorker(NamedTuple):
    """A worker, as it last described itself."""

    name: str
    begun_ms: Mapping[str, int]  #: of the tasks that it runs, by id


def trace_of_row(row: EndedTask) -> Trace:
    """Return a run that has ended."""
    end = row.end
    line = _line(
        end,
        state=STATE_NAMES[end.state],
        queue=row.queue,
        worker=end.worker,
        begun_ms=max(end.sent_ms, row.ended_ms - end.ran_us // 1000) if end.ran_us >= 0 else None,
        ended_ms=row.ended_ms,
        error=end.error,
        message=end.message,
        traceback=end.traceback,
    )
    return Trace(line, end.followers)


def trace_of_message(message: MessageView, worker: SeenWorker | None) -> Trace:
    """Return a task that is in a queue. worker: that has the message, if it has said its name."""
    end = end_of(message.headers, EndState.SUCCESS, message.published_ms)
    due_ms, holder = eta_of(message), message.holder
    state, note = _state_of(message)
    name, begun_ms = "", None
    if holder is not None:
        name = worker.name if worker else f"{holder.host or '?'}:{holder.pid or '?'}"
        begun_ms = worker.begun_ms.get(end.task_id) if worker else None
        if message.running or begun_ms:
            state = views.RUNNING
        elif due_ms and due_ms > message.published_ms + message.age_ms:
            state = views.SCHEDULED
        if state != views.SCHEDULED:
            begun_ms = max(begun_ms or 0, holder.since_ms, due_ms or 0)
    line = _line(
        end,
        state=state,
        queue=message.queue,
        message_id=message.id,
        worker=name,
        due_ms=due_ms,
        begun_ms=begun_ms,
        note=note,
    )
    body = body_of(message)
    return Trace(line, followers_in(body[2], end.group_id) if body else ())


def _line(end: TaskEnd, **more: Any) -> TaskLine:
    return TaskLine(
        task_id=end.task_id,
        task=end.task,
        arguments=end.arguments,
        sent_ms=end.sent_ms or None,
        retries=end.retries,
        # Celery makes a task without a parent the parent of its own retry.
        parent_id="" if end.parent_id == end.task_id else end.parent_id,
        root_id=end.root_id or end.task_id,
        group_id=end.group_id,
        group_index=end.group_index if end.group_index >= 0 else None,
        **more,
    )


def _state_of(message: MessageView) -> tuple[str, str]:
    """Return the state of a message's task, and a note."""
    if message.state == "checked_out":
        return views.HELD, ""
    if message.state == "parked":
        return views.DEAD, REASONS.get(message.reason, message.reason)
    if message.queue == FAILED_TASKS:
        return views.DEAD, "it has failed, and is kept to run again"
    if message.lost:
        return views.WAITING, "its worker went away, and the next one ends it as lost"
    if message.revoked:
        return views.WAITING, "it is revoked, and the next worker ends it"
    return (views.SCHEDULED if message.state == "scheduled" else views.WAITING), ""


def eta_of(message: MessageView) -> int | None:
    """Return when a task is to run. Its message is due some seconds before."""
    try:
        eta = datetime.fromisoformat(str(message.headers.get("eta")).replace("Z", "+00:00"))
        return message.due_ms if eta.tzinfo is None else int(eta.timestamp() * 1000)
    except (ValueError, OverflowError):
        return message.due_ms


def body_of(message: MessageView) -> tuple[Any, Any, Any] | None:
    """Return a task's args, kwargs and links; None unless they are JSON, and were read whole."""
    body: tuple[Any, Any, Any] | None = json_of(message.body, tuple[Any, Any, Any])
    return body


def json_of(data: bytes | str | None, kind: Any) -> Any:
    """Return a value of this type; None if the data are something else, such as a pickle."""
    try:
        return decode_task_json(data, kind) if data else None
    except UNREADABLE:
        return None


def trace_of_result(task_id: str, data: bytes | None) -> Trace | None:
    """Return a task of which only its result is known; None unless that says how it ended."""
    stored = json_of(data, dict[str, Any]) or {}
    state = str(stored.get("status")).lower()
    if state not in views.ENDED:
        return None
    error = stored.get("result") if state != "success" else None
    error = error if isinstance(error, dict) else {}
    said = error.get("exc_message") or ""
    message = " ".join(map(str, said)) if isinstance(said, list) else str(said)
    line = TaskLine(
        task_id=task_id,
        task=name_of(stored.get("name")),
        state=state,
        worker=name_of(stored.get("worker")),
        error=name_of(error.get("exc_type")),
        message=cut(redact(message), MESSAGE_MAX),
        traceback=redact(str(stored.get("traceback") or ""))[-TRACEBACK_MAX:],
        note="from its stored result",
    )
    return Trace(line)


def unsent(follower: Follower) -> TaskLine:
    """Return a task that has no message yet."""
    return TaskLine(
        task_id=follower.task_id,
        task=follower.task,
        state=views.NOT_SENT,
        group_id=follower.group_id,
        group_index=follower.group_index if follower.group_index >= 0 else None,
    )


def age_of(trace: Trace) -> tuple[int, int, int]:
    """Sort key of a task's traces, the oldest first. A retry may end before the run that sent it
    has reported its end, so the time of the publish counts first."""
    line = trace.line
    return line.sent_ms or 0, line.retries, line.ended_ms or 1 << 62


def present(traces: Iterable[Trace]) -> dict[str, Trace]:
    """Return the trace of each task that says how it is now."""
    found: dict[str, Trace] = {}
    for trace in traces:
        known = found.setdefault(trace.line.task_id, trace)
        if known is not trace and _weight(trace) > _weight(known):
            found[trace.line.task_id] = trace
    return found


def _weight(trace: Trace) -> tuple[int, tuple[int, int, int]]:
    line = trace.line
    if line.queue == FAILED_TASKS and line.state == views.DEAD:
        return -1, age_of(trace)  # a copy: the run itself says more
    return (line.state in views.IN_QUEUES) + (line.state in views.UNDER_WAY), age_of(trace)


def attention_of(line: TaskLine) -> tuple[int, int, int]:
    """Sort key of tasks: what is wrong first, then what is under way, and successes last."""
    rank = _ORDER.index(line.state) if line.state in _ORDER else len(_ORDER) + (line.state in _LAST)
    return rank, line.group_index or 0, line.sent_ms or 0


def listed(lines: Iterable[TaskLine], limit: int) -> TaskList:
    """Return the first tasks, and the counts of all."""
    ordered = sorted(lines, key=attention_of)
    return TaskList(tasks=ordered[:limit], states=dict(Counter(line.state for line in ordered)))
