"""The action that returns the progress of a workflow."""

from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.task_ids import checked_id
from broker.tasks.workflow.status_views import RunningStep, WorkflowState, WorkflowStatus
from broker.text.formatting import count_text, printable
from broker.wire.access import Role
lazy from broker.actions.tasks.open_workflows import whole_workflow
lazy from broker.client import Client
lazy from broker.tasks.workflow.status import read_status

STEPS_SHOWN: Final = 10
"""Maximum number of running and of failed steps in text output."""


class ShowStatus(ReadAction):
    """Show the state and progress of a chain, group, chord or task.

    ID is the one that `delay()` has returned. The status covers that task or group, and every task
    that leads to it. Exits with 1 if the state is unknown.
    """

    command = "task status"
    path = "/tasks/{id}/status"
    role = Role.APP
    operation_name = "getWorkflowStatus"
    asks_for_vhost = True

    id: str
    workflow: Annotated[
        bool, Meta(description="Show the whole workflow that this step or group belongs to.")
    ] = False

    def __post_init__(self) -> None:
        self.id = checked_id(self.id)

    def act(self, client: Client) -> WorkflowStatus:
        if self.workflow:
            return whole_workflow(client, self.id).status
        return read_status(client, self.id)

    def is_unknown(self, answer: WorkflowStatus) -> bool:
        return answer.state is WorkflowState.UNKNOWN

    def text(self, answer: WorkflowStatus) -> str:
        state, steps = answer.state.replace("_", " "), count_text(answer.done, "step")
        if answer.total is not None:
            steps = f"{answer.done:,} of {count_text(answer.total, 'step')}"
        has_stopped = answer.state in (WorkflowState.FAILED, WorkflowState.CANCELED)
        rest = "; some have yet to finish" if has_stopped and not answer.is_finished else ""
        lines = [f"{answer.id} {state}: {steps} done{rest}"]
        lines += _first([f"running: {_step_text(each)}" for each in answer.running])
        lines += _first(
            [
                ": ".join(filter(None, ("failed", f"{e.task} {e.task_id}", e.error, e.message)))
                for e in answer.failures
            ]
        )
        return "\n".join(map(printable, (*lines, *(f"Incomplete: {gap}" for gap in answer.gaps))))


def _step_text(step: RunningStep) -> str:
    counts = " of ".join(f"{count:,}" for count in (step.done, step.total) if count is not None)
    return " ".join(filter(None, (step.task, step.task_id, step.state, counts and f"({counts})")))


def _first(lines: list[str]) -> list[str]:
    return lines if len(lines) <= STEPS_SHOWN else [*lines[:STEPS_SHOWN], "..."]


ACTIONS: Final = (ShowStatus,)
