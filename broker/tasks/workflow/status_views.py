"""Response types for the status of a workflow."""

from enum import StrEnum

import msgspec


class WorkflowState(StrEnum):
    """The state of a workflow."""

    QUEUED = "queued"  #: no step has started
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"  #: a step has failed permanently, although others may still run
    CANCELED = "canceled"  #: it was canceled, or one of its steps was revoked
    ENDED_EARLY = "ended_early"  #: a step raised `Ignore`, or dropped the rest of its chain
    UNKNOWN = "unknown"  #: `gaps` has the reason


class StepFailure(msgspec.Struct, frozen=True, kw_only=True):
    """A step that has failed, and whose retry has not succeeded or started."""

    task_id: str
    task: str  #: task name; "" if it is unknown
    state: str  #: failure, expected, rejected, lost or dead; revoked or ignored if that blocks it
    error: str  #: exception class name, or ""
    message: str  #: exception message, or the reason why the task did not run


class RunningStep(msgspec.Struct, frozen=True, kw_only=True):
    """A running step, with the progress from its checkpoint or from `update_state`."""

    task_id: str
    task: str  #: task name
    done: int | float | None = None  #: null unless the task reports it
    total: int | float | None = None
    state: str = ""  #: the state given to `update_state`


class WorkflowStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of the task or group with an ID, and of every task that leads to it.

    Each of those tasks is one step, however often it is retried. A task that calls `replace` is a
    step, and so is each task of its replacement. Errbacks, `link` callbacks, `celery.chord_unlock`
    and tasks that a step sends with `delay` are not steps.
    """

    id: str
    state: WorkflowState
    done: int = 0  #: number of steps that have ended, except for failed and revoked ones
    total: int | None = None  #: number of steps, including those that will not run; null if unknown
    is_finished: bool = False  #: no step is running, and none will start without a manual retry
    failures: list[StepFailure] = []  #: the first 100
    running: list[RunningStep] = []  #: the 100 that started first
    gaps: list[str] = []  #: notes on information that is missing from this response
