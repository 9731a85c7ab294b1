"""The details of a single task, for `raftmq task show` and `GET /tasks/{id}`."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from broker.client import Client, TaskRun
from broker.errors import AccessRefused
from broker.tasks.lookup.task import TaskLookup
from broker.tasks.model.headers import build_run_record
from broker.tasks.model.in_flight import Report
from broker.tasks.model.progress import Progress
from broker.tasks.model.status import Status, is_custom
from broker.tasks.model.task_json import UNREADABLE, decode_task_json
from broker.text.redaction import redact
from broker.text.secret_arguments import is_redacted
from broker.wire.plain_values import map_strings
from broker.wire.task_ends import CHORD_ERROR, RESULT_KEY, RETRIABLE, STATE_NAMES, EndState
from broker.wire.tasks import HistoryGap

RAISED: Final = ("FAILURE", "RETRY", "REVOKED")
"""The states in which Celery stores an exception as the result."""
_SHOWN_STATES: Final = tuple(STATE_NAMES[state] for state in RETRIABLE)
"""The outcomes of the runs whose arguments the history shows."""


class TaskPlace(msgspec.Struct, frozen=True):
    """The location of one of a task's messages."""

    queue: str
    id: int
    state: str


class TaskResult(msgspec.Struct, frozen=True, kw_only=True):
    """A task's entry in the result backend. Unknown fields are null.

    Celery stores `name` and the fields after it only if `result_extended` is enabled.
    """

    status: str  #: SUCCESS, FAILURE, STARTED, RETRY, REVOKED, ...
    result: Any = None  #: for a failure: exc_type, exc_message and exc_module
    traceback: str | None = None
    date_done: str | None = None
    name: str | None = None
    args: Any = None
    kwargs: Any = None
    worker: str | None = None
    retries: int | None = None
    queue: str | None = None  #: routing key of the task's message
    exchange: str | None = None  #: null if an older version stored the result
    priority: int | None = None
    argsrepr: str | None = None  #: `args` for display; null if an older version stored the result
    kwargsrepr: str | None = None  #: `kwargs` for display
    raftmq_run: list[int] | None = None
    """The run that stored the result: its message's publish time and ID, and its retry count."""
    raftmq_unsent: bool = False  #: never sent, because an earlier task did not succeed

    @property
    def is_readable(self) -> bool:
        """False if this is a placeholder for a result that is compressed or not JSON."""
        return self.status != "UNREADABLE"


class TaskLoss(msgspec.Struct, frozen=True):
    """The worker that was running a task when the task was lost."""

    worker: str  #: "" if unknown
    at_ms: int  #: when the worker was lost or, if that is unknown, when the task was finalized


class TaskView(msgspec.Struct, frozen=True, kw_only=True):
    """A task's state, messages, result and runs."""

    task_id: str
    found: list[TaskPlace]  #: locations of the task's messages
    state: str
    """SCHEDULED, QUEUED, CHECKED_OUT, STARTED or a custom state; RETRY, CRASHED, INTERRUPTED, HOLD;
    SUCCESS, FAILURE, REVOKED, REJECTED, IGNORED, LOST, MERGED, DEAD; UNKNOWN."""
    worker: str = ""  #: the worker that has the task or last had it
    since_ms: int | None = None  #: when that worker received the task
    due_ms: int | None = None  #: when a scheduled task is due
    result: TaskResult | None = None  #: null if there is no result or the user may not read it
    task: str = ""  #: task name, from the message or the history
    arguments: str = ""  #: Celery's `argsrepr` and `kwargsrepr`, from the same source
    runs: list[TaskRun] = []  #: from the history, newest first; requires the app role
    lost: TaskLoss | None = None  #: null unless the task was lost with a worker
    again_id: str = ""  #: ID of the task that was sent to retry this one
    held: bool = False  #: set aside, or a unique task that waits for its previous run; no due time
    held_text: str = ""  #: what a held task is waiting for
    revoked_in_flight: bool = False  #: revoked after delivery; only a started task continues
    progress: Progress | None = None  #: of a resumable task's checkpoint, or of a workflow
    gap: HistoryGap | None = None  #: set if runs of the task may have been deleted from the history
    is_workflow: bool = False
    """The ID is that of a group, or of an unsent or replaced task, so `state` and `progress`
    describe the workflow that leads to it."""


def lookup_task(
    client: Client, task_id: str, report_of: Callable[[int], Report] | None = None
) -> TaskLookup:
    """Look up a task's messages and stored result, without reading the history."""

    def read_result() -> dict[str, Any] | None:
        result = None
        with suppress(AccessRefused):
            result = result_of(client.results.get(f"{RESULT_KEY}{task_id}"))
        return None if result is None else msgspec.structs.asdict(result)

    return TaskLookup(client, task_id, read_result, report_of)


def view_of(found: TaskLookup) -> TaskView:
    message, last, gone = found.message, found.past.last, found.lost_with
    result = None if found.result is None else TaskResult(**found.result)
    state = found.state
    is_in_flight = found.status in (Status.RUNNING, Status.RESERVED)
    if result is not None and result.is_readable and is_in_flight and is_custom(result.status):
        state = result.status  # a custom state that the task has set, such as PROGRESS
    lost = None
    if gone is not None and found.status is not Status.SUCCEEDED:
        lost = TaskLoss(gone.worker, gone.at_ms)
    elif last is not None and found.status is Status.LOST and message is None:
        lost = TaskLoss(last.worker, last.ended_ms)
    is_on_worker = is_in_flight or found.status is Status.REVOKED
    holder = None if message is None else message.holder
    task, arguments = (last.task, last.arguments) if last is not None else ("", "")
    if message is not None:
        task, arguments = (
            message.task,
            build_run_record(message.headers, EndState.RETRY, 0).arguments,
        )
    workers = [getattr(source, "worker", None) for source in (lost, found, result, last)]
    return TaskView(
        task_id=found.task_id,
        found=[TaskPlace(*place) for place in found.places],
        state=state,
        worker=next(filter(None, workers), ""),
        since_ms=None if holder is None else holder.since_ms,
        due_ms=found.due_ms,
        result=result and _displayed(result, arguments, last),
        task=task,
        arguments=arguments,
        runs=list(found.past.runs),
        lost=lost,
        again_id=found.past.again_id,
        held=message is not None and message.held,
        held_text=message.held_text if message is not None and message.held else "",
        revoked_in_flight=is_on_worker and message is not None and message.revoked_in_flight,
        progress=found.read_progress(),
        gap=found.past.gap,
        is_workflow=found.workflow is not None and found.status is not Status.UNKNOWN,
    )


def result_of(data: bytes | None, *, exact: bool = False) -> TaskResult | None:
    """Decode a task's result from the result store, and redact secrets in its error.

    Args:
        exact: See `decode_task_json`.
    """
    try:
        return _redacted(decode_task_json(data, TaskResult, exact=exact)) if data else None
    except UNREADABLE:
        return TaskResult(status="UNREADABLE")


def _displayed(result: TaskResult, arguments: str, last: TaskRun | None) -> TaskResult:
    """Remove secrets from a result, which has the real arguments and the original exception.

    The worker masked only the error in the history, so that one is shown. A task that was never
    sent has another task's exception, which is shown with that task.
    """
    is_chord_error = (
        isinstance(result.result, dict) and result.result.get("exc_type") == CHORD_ERROR
    )
    is_unsent = result.raftmq_unsent or is_chord_error
    is_masked = is_unsent or is_redacted(arguments) or is_redacted(result.argsrepr or "")
    if last is not None and last.state not in _SHOWN_STATES and is_redacted(last.arguments):
        result = msgspec.structs.replace(
            result, args=None, kwargs=None, argsrepr=None, kwargsrepr=None
        )
    if not is_masked:
        return result
    result = msgspec.structs.replace(result, args=None, kwargs=None)
    if result.status not in RAISED or not isinstance(result.result, dict):
        return result
    message, traceback = ("", "") if last is None else (last.message, last.traceback)
    error = {**result.result, "exc_message": [message] if message else []}
    return msgspec.structs.replace(result, result=error, traceback=traceback or None)


def _redacted(result: TaskResult) -> TaskResult:
    if result.status not in RAISED:
        return result
    traceback = result.traceback and redact(result.traceback)
    error = map_strings(redact, result.result)
    return msgspec.structs.replace(result, result=error, traceback=traceback)
