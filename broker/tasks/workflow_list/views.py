"""Response types for the list of workflows. Times are Unix milliseconds."""

from typing import Final

import msgspec

from broker.tasks.model.status import Status

CHORD: Final = "chord"
GROUP: Final = "group"
CHAIN: Final = "chain"


class Workflow(msgspec.Struct, frozen=True, kw_only=True):
    """A chord whose body has not been sent, a group with unfinished tasks, or a chain with unsent
    steps. `id`, `kind` and the counts describe the workflow's current stage.
    """

    id: str  #: opens the timeline: the group's ID, or the task ID of a chain's current step
    kind: str  #: chord, group or chain
    name: str  #: the workflow's last task, or the most frequent one of its last group; may be ""
    started_ms: int | None  #: when the oldest task that was found was sent
    finished: int  #: number of finished parts or steps, including the failed ones
    failed: int  #: number of parts that failed or were lost, revoked or rejected
    size: int  #: number of parts, or of steps; a group within a chain's remaining steps is one step
    is_exact: bool  #: false if `finished` and `size` are lower bounds
    is_failed_exact: bool = True  #: false if the outcome of some finished parts is unknown
    state: Status  #: state of the task that most needs attention, as in `TaskLine.state`
    waits_for: str  #: human-readable explanation
    workflow_id: str = ""  #: the ID that `delay()` has returned for the whole workflow
    key: str = ""  #: its tenant: the fairness key from the `x-key` header
    identifiers: tuple[str, ...] = ()
    """Up to four UUIDs and short integers that its first steps have as arguments."""


class FailedStep(msgspec.Struct, frozen=True):
    """A run that stopped its workflow by accident, and has not been retried successfully."""

    task_id: str
    task: str
    state: Status  #: failure, rejected, lost, revoked or ignored
    error: str  #: exception class name
    message: str
    ended_ms: int

    @property
    def text(self) -> str:
        return ": ".join(filter(None, (self.task, self.error, self.message)))


class FailedWorkflow(msgspec.Struct, frozen=True):
    """A workflow that has stopped at one or more steps."""

    id: str  #: the ID of its first task
    name: str  #: as while it was open; a single task is listed as a step of the task that sent it
    step: FailedStep  #: the latest of its failed steps
    workflow_id: str = ""  #: the ID that `delay()` has returned for the whole workflow
    key: str = ""  #: its tenant: the fairness key from the `x-key` header
    identifiers: tuple[str, ...] = ()
    """Up to four UUIDs and short integers that its first steps have as arguments."""


class OpenWorkflows(msgspec.Struct, frozen=True, kw_only=True):
    """The oldest open workflows that were found, and the newest failed ones."""

    workflows: list[Workflow]  #: oldest first
    has_more: bool  #: the search stopped at its limit, before it had checked every workflow found
    now_ms: int
    gaps: list[str]  #: notes on what this search had to skip
    failed: list[FailedWorkflow] = []  #: newest first
    has_more_failed: bool = False
