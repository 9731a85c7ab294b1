"""Response types for the stages of a whole workflow. Times are Unix milliseconds."""

from enum import StrEnum
from typing import Final

import msgspec

from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.views import TaskLine

FAILED: Final = (Status.FAILED, Status.LOST, Status.REJECTED, Status.DEAD)
STOPPING: Final = (*views.UNSUCCESSFUL, Status.DEAD)
ACTIVE: Final = (*views.IN_PROGRESS, *views.RETRYING)

TASKS_BOX: Final = "tasks"
GROUP_BOX: Final = "group"
HEADER_BOX: Final = "chord_header"
FOLDED_BOX: Final = "folded"

_BY_URGENCY: Final = (*FAILED, *STOPPING, *ACTIVE, Status.IGNORED, Status.NOT_RUN, Status.NOT_SENT)
_URGENCY: Final = {
    state: at
    for at, state in enumerate(dict.fromkeys((*_BY_URGENCY, Status.UNKNOWN, Status.SUCCEEDED)))
}


def urgency(state: Status) -> int:
    """Return a sort key that puts the states that most need attention first."""
    return _URGENCY.get(state, len(_URGENCY))


class VerdictState(StrEnum):
    """How a workflow has ended."""

    FAILED = "failure"
    STOPPED = "stopped"
    CANCELED = "canceled"
    RUNNING = "running"
    SUCCEEDED = "success"
    ENDED_EARLY = "ended_early"
    UNKNOWN = "unknown"


class StageRow(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of a box that have the same name."""

    task: str  #: task name; "" if it is unknown
    task_id: str  #: the task that most needs attention; "" if it was not sent or not found
    states: dict[Status, int]
    """Number of tasks in each state, most urgent first. A task that an operator has retried has
    the state of its retry. Besides the states of a `TaskLine`, there are replaced, not_run (an
    earlier step did not succeed) and triggered (an errback that has no recorded run).
    """
    retried: int  #: number of tasks that an operator has retried


class StageBox(msgspec.Struct, frozen=True, kw_only=True):
    """A group with its nested workflows, or tasks of the same name that belong to no group."""

    kind: str  #: tasks, group, chord_header, or folded for a summary of several stages or boxes
    state: Status  #: the most urgent state of its tasks
    states: dict[Status, int]  #: see `StageRow`; empty for a group whose members are unknown
    group_id: str  #: "" unless the box is a single group
    rows: list[StageRow]  #: in execution order
    omitted_rows: int
    failures: list[TaskLine]  #: one unsuccessful task for each of the first few kinds of error
    after: str  #: if the previous stage has several boxes, the name of a task that this one follows
    begun_ms: int | None
    ended_ms: int | None  #: null while a task is unfinished
    is_current: bool  #: the box has the requested ID
    follows: list[int] = []  #: indexes of the boxes in the previous stage that lead to this one


class TreeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A task, below the task that sent it or, if it is unsent, the task that it waits for."""

    task_id: str  #: "" if the task was not sent or not found
    task: str  #: task name; "" if it is unknown
    depth: int  #: number of rows above it on its path; 0 for a root
    state: Status  #: see `StageRow`
    error: str  #: one line, or ""
    begun_ms: int | None
    ended_ms: int | None
    is_current: bool  #: the task has the requested ID
    omitted: int  #: number of omitted descendants whose nearest listed ancestor is this task


class WorkflowStage(msgspec.Struct, frozen=True):
    """Boxes that are the same number of steps from the start of the workflow."""

    number: int  #: starts at 1
    last_number: int  #: greater than `number` if several stages are folded into this one
    boxes: list[StageBox]


class WorkflowStages(msgspec.Struct, frozen=True, kw_only=True):
    """The whole workflow that a task or group belongs to."""

    state: VerdictState
    """failure, canceled, stopped (such as by a revocation), running, success, ended_early (a step
    skipped the later ones on purpose), or unknown if no failure was found but tasks may be missing.
    """
    sentence: str
    states: dict[Status, int]  #: see `StageRow`; excludes errbacks
    stages: list[WorkflowStage]  #: empty if no other task is related to the requested one
    errbacks: list[StageRow]
    failed_steps: int  #: number of tasks that have failed, and were neither retried nor canceled
    gaps: list[str]  #: notes on information that is missing from this response
    tree: list[TreeRow] = []
    """The tasks in depth-first order, with siblings by start time, and without errbacks. Empty
    unless a task has sent another from its own code, as with `delay`. At the limit, the paths to
    unsuccessful tasks are kept first. `states` also counts the omitted tasks.
    """
    is_canceled: bool = False  #: the requested ID's workflow was canceled, and cannot be retried
