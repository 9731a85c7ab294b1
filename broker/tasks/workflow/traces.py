"""Converts history rows, messages and stored results into a common form, the `Trace`."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from broker.tasks.model import status
from broker.tasks.model.dead_letters import REASONS
from broker.tasks.model.followers import followers_in
from broker.tasks.model.headers import build_run_record, eta_ms
from broker.tasks.model.links import read_followers
from broker.tasks.model.status import Evidence, Status
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow import views
from broker.tasks.workflow.views import TaskLine, TaskList
from broker.text.redaction import redact
from broker.wire.queues import FAILED_TASKS, LOST_TASKS, UNROUTABLE_TASKS, MessageView
from broker.wire.task_ends import (
    CHORD_ERROR,
    MESSAGE_MAX,
    REPLACED_TEXT,
    REQUEUE_ERRORS,
    TRACEBACK_MAX,
    EndState,
    Follower,
    TaskEnd,
    is_failed_body,
    outcome_of,
    sanitize_name,
    truncate_text,
)
from broker.wire.tasks import EndedTask

_ORDER: Final = (Status.DEAD, *views.UNSUCCESSFUL, Status.IGNORED, *views.IN_PROGRESS)
_LAST: Final = (Status.MERGED, Status.SUCCEEDED)


class Trace(NamedTuple):
    """One piece of evidence about a task: a run, a message or a stored result."""

    line: TaskLine
    followers: tuple[Follower, ...] = ()
    evidence: Evidence = status.NO_EVIDENCE
    links: Any = None  #: the third element of a JSON message's body, not yet validated
    is_kept: bool = False  #: the history has the message of this run
    key: str = ""  #: fairness key

    @property
    def ids(self) -> set[str]:
        """The IDs of the task, of its group and of its followers."""
        later = (id for each in self.followers for id in each.ids)
        return {self.line.task_id, self.line.group_id, *later} - {""}

    @property
    def workflow_id(self) -> str:
        """The ID that `delay()` returned for the task's workflow, as far as the task names it."""
        last = unsent_line(self.followers[-1]) if self.followers else self.line
        return last.task_id if last.group_index is None else last.group_id or last.task_id

    def precedes(self, child: Trace) -> bool:
        """Return whether a task that this one has sent is its next step, or its replacement."""
        later = {id for each in self.followers for id in each.ids}
        return not child.ids.isdisjoint({self.line.task_id, *later})


def trace_of_row(row: EndedTask) -> Trace:
    """Return the trace of a finished run from the history."""
    end = row.end
    line = _line(
        end,
        state=Status(outcome_of(end)),
        queue=row.queue,
        worker=end.worker,
        begun_ms=max(end.sent_ms, row.ended_ms - end.ran_us // 1000) if end.ran_us >= 0 else None,
        ended_ms=row.ended_ms,
        error=end.error,
        message=end.message,
        traceback=end.traceback,
    )
    evidence = status.run_evidence(line.state, end.sent_ms, row.ended_ms)
    return Trace(line, end.followers, evidence, is_kept=end.kept is not None, key=end.key)


def trace_of_message(message: MessageView, around: StatusContext) -> Trace:
    """Return the trace of a task's message."""
    end = build_run_record(message.headers, EndState.SUCCESS, message.published_ms)
    due_ms, holder = eta_ms(message), message.holder
    name, begun_ms = "", around.start_of(message)
    evidence = status.message_evidence(message, around.use_of, is_running=begun_ms is not None)
    state, note = evidence.status, _note_for(message, evidence.status)
    if holder is not None and state in views.IN_PROGRESS:
        name = around.worker_of(message)
        if state != Status.SCHEDULED:
            begun_ms = max(begun_ms or 0, holder.since_ms, due_ms or 0)
    line = _line(
        end,
        state=state,
        queue=message.queue,
        message_id=message.id,
        worker=name,
        due_ms=due_ms,
        begun_ms=begun_ms or None,
        message=status.message_reason(message, state) if state is Status.REVOKED else "",
        note=note,
    )
    _, _, links = body_of(message) or (None, None, None)
    followers = followers_in(links, end.group_id) or read_followers(message.properties) or ()
    return Trace(line, followers, evidence, links, key=end.key)


def _line(end: TaskEnd, **more: Any) -> TaskLine:
    return TaskLine(
        task_id=end.task_id,
        task=end.task,
        arguments=end.arguments,
        sent_ms=end.sent_ms or None,
        retries=end.retries,
        # When a task without a parent is retried, Celery records the task as its own parent.
        parent_id="" if end.parent_id == end.task_id else end.parent_id,
        root_id=end.root_id or end.task_id,
        group_id=end.group_id,
        group_index=end.group_index if end.group_index >= 0 else None,
        **more,
    )


def _note_for(message: MessageView, found: Status) -> str:
    if found in (Status.LOST, Status.REVOKED):
        prefix = "expired; " if status.message_reason(message, found) == "expired" else ""
        return f"{prefix}a worker will record its final state"
    if message.revoked_in_flight:
        return "revoked, but still running"
    if found is not Status.DEAD:
        return message.held_text if message.held else ""
    if message.state == "parked":
        return REASONS.get(message.reason, message.reason)
    if message.queue == UNROUTABLE_TASKS:
        return "it matched no binding and is kept for a redrive"
    if message.queue == LOST_TASKS:
        return "it was lost, may have finished, and is kept for a manual retry"
    if message.queue == FAILED_TASKS:
        return "it failed and is kept for a manual retry"
    return f"dead-lettered from queue {message.deaths[0].get('queue')}"


def body_of(message: MessageView) -> tuple[Any, Any, Any] | None:
    """Return a task's args, kwargs and links, or None if the body is truncated or not JSON."""
    body: tuple[Any, Any, Any] | None = json_of(message.body, tuple[Any, Any, Any])
    return body


def json_of(data: bytes | str | None, kind: Any) -> Any:
    """Decode JSON as `kind`, or return None for any other data, such as a pickle."""
    try:
        return decode_task_json(data, kind) if data else None
    except UNREADABLE:
        return None


def trace_of_result(task_id: str, data: bytes | None) -> Trace | None:
    """Return the trace of a stored result, or None unless the result has a final state."""
    return trace_of_meta(task_id, json_of(data, dict[str, Any]) or {})


def trace_of_meta(task_id: str, stored: Mapping[str, Any]) -> Trace | None:
    """Like `trace_of_result`, for a result that has been decoded."""
    evidence = status.result_evidence({**stored, "status": str(stored.get("status"))}, time.time())
    if (state := evidence.status) not in views.FINAL_STATES:
        return None
    error = stored.get("result") if state != Status.SUCCEEDED else None
    if isinstance(error, BaseException):  # from the application's backend
        error = {"exc_type": type(error).__name__}
    error = error if isinstance(error, dict) else {}
    # The exception of an unsent task is another task's, and may repeat that task's secrets.
    if stored.get(status.UNSENT_FIELD) or error.get("exc_type") == CHORD_ERROR:
        error, stored = {**error, "exc_message": ""}, {**stored, "traceback": ""}
    line = TaskLine(
        task_id=task_id,
        task=sanitize_name(stored.get("name")),
        state=state,
        worker=sanitize_name(stored.get("worker")),
        error=sanitize_name(error.get("exc_type")),
        message=truncate_text(redact(exception_message(error)), MESSAGE_MAX),
        traceback=redact(str(stored.get("traceback") or ""))[-TRACEBACK_MAX:],
        note="from its stored result",
    )
    return Trace(line, (), evidence)


def exception_message(error: dict[str, Any]) -> str:
    """Return the message of an exception that Celery has stored as a result."""
    args = error.get("exc_message") or ""
    return " ".join(map(str, args)) if isinstance(args, list) else str(args)


def unsent_line(follower: Follower) -> TaskLine:
    """Return the `TaskLine` for a later task in a chain or chord that has not been sent yet."""
    return TaskLine(
        task_id=follower.task_id,
        task=follower.task,
        state=Status.NOT_SENT,
        group_id=follower.group_id,
        group_index=follower.group_index if follower.group_index >= 0 else None,
    )


def age_key(trace: Trace) -> tuple[int, int, int]:
    """Return a sort key that orders a task's traces from oldest to newest.

    The publish time comes first, because a retry may finish before the run that sent it has been
    recorded.
    """
    line = trace.line
    return line.sent_ms or line.ended_ms or 0, line.retries, line.ended_ms or 1 << 62


def in_order(traces: Iterable[Trace]) -> list[Trace]:
    """Sort a task's traces by age, giving all deliveries of a message the same publish time.

    That time is an estimate, which can change between deliveries.
    """
    found: list[Trace] = []
    for trace in sorted(traces, key=lambda each: age_key(each)[2]):
        line = trace.line
        if found and is_redelivery(line, found[-1].line):
            line = replace(line, sent_ms=found[-1].line.sent_ms)
        found.append(trace._replace(line=line))
    return sorted(found, key=age_key)


def is_redelivery(line: TaskLine, last: TaskLine) -> bool:
    """Return whether `line` has the message that was requeued after the run `last`."""
    is_same = last.retries == line.retries and (line.sent_ms or 0) <= (last.ended_ms or 0)
    return is_same and last.state in REQUEUE_ERRORS


def is_replaced(state: str, message: str) -> bool:
    """Return whether a run has ended by calling `replace`."""
    return state == Status.IGNORED and message == REPLACED_TEXT


def was_sent(traces: Iterable[Trace]) -> bool:
    """Return whether a task's traces include a message or an actual run."""
    return not all(is_failed_body(each.line.sent_ms, each.line.error) for each in traces)


def is_settled(message: Trace, runs: list[Trace]) -> bool:
    """Return whether a message is out of date, because the history shows that its run has ended.

    This happens if the task finishes after its message was read. If the run ended in a retry, the
    message stands in for that retry until the retry has its own run in the history.
    """
    line, seen_ms = message.line, message.evidence.at_ms
    has_later_run = any(run.line.retries > line.retries for run in runs)
    return line.state != Status.DEAD and any(
        run.retries == line.retries
        and abs((run.sent_ms or 0) - (line.sent_ms or 0)) < status.SLACK_MS
        and (run.ended_ms or 0) >= seen_ms - status.SLACK_MS
        and (run.state not in views.RETRYING or has_later_run)
        for run in (each.line for each in runs)
    )


def current_traces(traces: Iterable[Trace]) -> dict[str, Trace]:
    """Return the trace that determines the current status of each task, by task ID."""
    by_task: dict[str, dict[Evidence, Trace]] = {}
    for trace in traces:
        by_task.setdefault(trace.line.task_id, {}).setdefault(trace.evidence, trace)
    return {id: known[status.decide(known)] for id, known in by_task.items()}


def current_line(traces: list[Trace], stored: list[Trace]) -> TaskLine:
    """Return a task's current state, given its traces and its stored result, if any."""
    (line,) = (each.line for each in current_traces(traces).values())
    if line.state in (Status.RUNNING, Status.RESERVED):
        # Ignore the stored result: the history gets a more detailed record within milliseconds.
        return line
    state = current_traces([*traces, *stored]).get(line.task_id, Trace(line)).line.state
    return (
        line if state == line.state else replace(line, state=state, note="from its stored result")
    )


def attention_key(line: TaskLine) -> tuple[int, int, int]:
    """Return a sort key that puts problems first, then unfinished tasks, then successes."""
    rank = _ORDER.index(line.state) if line.state in _ORDER else len(_ORDER) + (line.state in _LAST)
    return rank, line.group_index or 0, line.sent_ms or 0


def task_list(lines: Iterable[TaskLine], limit: int) -> TaskList:
    """Return the `limit` tasks that most need attention, with counts of all tasks by state."""
    ordered = sorted(lines, key=attention_key)
    return TaskList(tasks=ordered[:limit], states=dict(Counter(line.state for line in ordered)))
