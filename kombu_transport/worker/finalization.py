"""The state of a task that is being finalized, and the context for its callbacks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from billiard.einfo import ExceptionInfo

from broker.wire.task_ends import EndState
from kombu_transport.runtime.tenants import in_schema_of
from kombu_transport.runtime.thread_state import as_current_task, renewed_connections
from kombu_transport.worker.scoped_runs import enter_scope_of


class Action(Enum):
    """What the finalizer does with a task after checking whether it already has an outcome."""

    STORE = auto()  #: store the final state, run callbacks and acknowledge the message
    COMPLETE = auto()  #: finish the work of a run that has claimed its success
    FAIL = auto()  #: finish the work of a run that has claimed its failure
    SETTLE = auto()  #: only acknowledge the message, because the task already has a state
    REQUEUE = auto()  #: requeue the message, which the broker redelivers after a delay
    PASS_ON = auto()  #: release the message after a delay, so that another worker gets it
    NOTHING = auto()  #: do nothing, because a run in this worker has adopted the message


class Signal(Enum):
    """Specifies which Celery signal and event announce a final state."""

    FAILURE = auto()
    REVOKED = auto()
    NONE = auto()


@dataclass(slots=True, eq=False)
class Finalization:
    """The final state to store for a task. The checks in `evidence` may modify it."""

    request: Any
    state: str
    result: Any  #: an exception, unless the state is SUCCESS
    calls_errbacks: bool
    signal: Signal
    discard: Callable[[], object] | None = None  #: called instead of acknowledging the message
    explanation: str = ""  #: replaces the error's message in the log and the task history
    traceback: str | None = None
    #: functions that send the callbacks and chain steps that are still unsent
    unsent: list[Callable[[], object]] | None = None
    claimed: EndState = EndState.SUCCESS  #: the outcome for `Action.COMPLETE` and `Action.FAIL`


def exception_info(error: BaseException) -> Any:
    """Build a Celery `ExceptionInfo` for an exception that was never raised."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


@contextmanager
def task_context(request: Any) -> Iterator[None]:
    """Make the request's task the current task, as Celery does for a running task's callbacks."""
    task, context = request.task, request._context
    with (
        as_current_task(task, context),
        renewed_connections(reuse=False),
        in_schema_of(vars(context), task),
        ExitStack() as scope,
    ):
        enter_scope_of(request, scope)
        yield
