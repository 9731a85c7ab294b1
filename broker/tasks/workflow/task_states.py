"""Gives an ID that has no state of its own the state of its workflow.

That is the ID of a group, of an unsent step, or of a task whose replacement is unfinished.
"""

from contextlib import suppress
from typing import Final

from broker.client import Client
from broker.errors import AccessRefused
from broker.system.clock import now_ms
from broker.tasks.lookup.details import TaskView, lookup_task, view_of
from broker.tasks.lookup.task import TaskLookup, WorkflowStandIn
from broker.tasks.model.progress import Progress
from broker.tasks.model.status import Status
from broker.tasks.search_progress import report_search_progress
from broker.tasks.workflow.own_progress import ReadResult
from broker.tasks.workflow.status import read_status
from broker.tasks.workflow.status_views import WorkflowState
from broker.tasks.workflow.traces import is_replaced

_STATUSES: Final = {
    WorkflowState.QUEUED: Status.QUEUED,
    WorkflowState.RUNNING: Status.RUNNING,
    WorkflowState.SUCCEEDED: Status.SUCCEEDED,
    WorkflowState.FAILED: Status.FAILED,
    WorkflowState.CANCELED: Status.REVOKED,
    WorkflowState.ENDED_EARLY: Status.IGNORED,
    WorkflowState.UNKNOWN: Status.UNKNOWN,
}


def needs_workflow(task: TaskLookup) -> bool:
    """Return whether a task, whose history has been read, has no state of its own."""
    if task.status is Status.IGNORED and (last := task.past.last) is not None:
        return is_replaced(last.state, last.message)
    return task.status is Status.UNKNOWN and task.result is None


def include_workflow(
    client: Client, task: TaskLookup, read_result: ReadResult | None = None
) -> TaskLookup:
    """Read the workflow of a task that needs it, if the user may, and return the task."""
    if needs_workflow(task):
        with suppress(AccessRefused):
            status = read_status(client, task.task_id, read_result)
            is_known = status.state is not WorkflowState.UNKNOWN
            progress = Progress(done=status.done, total=status.total, at_ms=now_ms())
            task.workflow = WorkflowStandIn(
                _STATUSES[status.state],
                reason="" if is_known else " ".join(status.gaps),
                progress=progress if is_known else None,
            )
    return task


def show_task(client: Client, task_id: str) -> TaskView:
    task = lookup_task(client, task_id).read_history(report_search_progress)
    return view_of(include_workflow(client, task))
