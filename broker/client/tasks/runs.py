"""The public representation of task history entries."""

import msgspec

from broker.wire.task_ends import outcome_of
from broker.wire.tasks import EndedTask, HistoryGap


class TaskRun(msgspec.Struct, frozen=True, kw_only=True):
    """One execution of a task.

    Timestamps are Unix time in ms. A time is null if the task did not run or the value is unknown.
    """

    task_id: str
    task: str  #: task name
    state: (
        str  #: success, failure, expected, retry, crashed, rejected, revoked, lost, ignored, merged
    )
    arguments: str  #: from Celery's `argsrepr` and `kwargsrepr`; see `keep_arguments`
    queue: str
    worker: str  #: the worker that ran the task or was lost with it, or ""
    sent_ms: int | None
    begun_ms: int | None
    ended_ms: int
    waited_s: float | None  #: time from publish, or from the ETA, to the start
    ran_s: float | None
    retries: int  #: number of retries before this run
    parent_id: str  #: id of the task that sent this one
    root_id: str  #: id of the first task in the workflow
    group_id: str
    key: str  #: fairness key, from the `x-key` header
    error: str  #: exception class name
    message: str  #: exception message, or the reason that the task did not run
    traceback: str  #: traceback of a failed task, if requested
    can_run_again: bool  #: the message is stored, so the task can be retried


class RunPage(msgspec.Struct, frozen=True, kw_only=True):
    """One page of runs, newest first. A page can be short or empty without being the last."""

    runs: list[TaskRun]
    next: tuple[int, ...] | None  #: pass as `after` to get the next page; null on the last page
    left: int = 0  #: number of runs not yet scanned
    gap: HistoryGap | None = None  #: on the last page, set if older runs have been deleted


def to_task_run(row: EndedTask) -> TaskRun:
    """Convert a wire-format history entry to a `TaskRun`."""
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
