"""A row of the history as programs and people get it."""

from __future__ import annotations

import msgspec

from broker.wire.task_ends import outcome_of
from broker.wire.tasks import EndedTask


class TaskRun(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a task. Times are Unix time in ms; null: it did not run, or nobody knows."""

    task_id: str
    task: str  #: its name
    state: str  #: success, failure, retry, crashed, rejected, revoked, lost, ignored, merged
    arguments: str  #: as Celery's `argsrepr` and `kwargsrepr` give them
    queue: str
    worker: str  #: that ran it, or with which it was lost; "": none
    sent_ms: int | None
    begun_ms: int | None
    ended_ms: int
    waited_s: float | None  #: from its publish, or its ETA, until it began
    ran_s: float | None
    retries: int  #: before this run
    parent_id: str  #: the task that sent it
    root_id: str  #: the first task of its workflow
    group_id: str
    key: str  #: its header `x-key`
    error: str  #: the name of the exception's class
    message: str  #: of the error, or why it ended without running
    traceback: str  #: of a failed task, if it was asked for
    can_run_again: bool  #: the history has its message


class RunPage(msgspec.Struct, frozen=True, kw_only=True):
    """Some runs, the newest first. A page may be short or empty although there is a next one."""

    runs: list[TaskRun]
    next: tuple[int, ...] | None  #: send it as `after` for the next page; null: there is none
    left: int = 0  #: ended tasks that the search has not looked at yet


def run_of(row: EndedTask) -> TaskRun:
    """Return a row for programs and people."""
    end = row.end
    has_run = end.ran_us >= 0
    return TaskRun(
        task_id=end.task_id,
        task=end.task,
        state=outcome_of(end),
        arguments=end.arguments,
        queue=row.queue,
        worker=end.worker,
        sent_ms=end.sent_ms or None,
        begun_ms=max(end.sent_ms, row.ended_ms - end.ran_us // 1000) if has_run else None,
        ended_ms=row.ended_ms,
        waited_s=end.waited_ms / 1000 if end.waited_ms >= 0 else None,
        ran_s=end.ran_us / 1_000_000 if has_run else None,
        retries=end.retries,
        parent_id=end.parent_id,
        root_id=end.root_id or end.task_id,
        group_id=end.group_id,
        key=end.key,
        error=end.error,
        message=end.message,
        traceback=end.traceback,
        can_run_again=end.kept is not None,
    )
