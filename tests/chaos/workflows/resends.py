"""Sends a workflow, and sends it again in the ways that must each start a new call."""

from __future__ import annotations

from celery import VERSION, uuid
from celery.result import GroupResult

from broker.client.queues.selection import Selection, apply_action, redrive
from broker.client.tasks.retry import run_again
from broker.wire.queues import FAILED_TASKS
from broker.wire.tasks import TaskFilter
from tests.chaos.workflows.canvas import PARKING, build
from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.history import History
from tests.chaos.workflows.plan import REPAIRS, Chain, Resend, Workflow


class Sender:
    def __init__(self, site: Deployment, workflow: Workflow) -> None:
        self.workflow, self._site = workflow, site
        self.root = workflow.root  #: the part of the workflow that was sent last
        self.result: str | list[str] = ""
        self._signature = build(site.app, workflow.root)
        if workflow.resend is Resend.FROZEN:
            self._signature.freeze()
        elif workflow.resend is Resend.TASK_ID:
            self._signature.set(task_id=uuid())

    @property
    def can_resend(self) -> bool:
        resend = self.workflow.resend
        if resend is Resend.SIGNATURE and VERSION < (5, 7):  # a chord then hangs on Redis too
            return False
        return resend is not None and (resend not in REPAIRS or self._site.cluster is not None)

    def send(self) -> None:
        result = self._signature.apply_async()
        is_group = isinstance(result, GroupResult)
        self.result = [each.id for each in result.results] if is_group else result.id

    def resend(self, first: History) -> None:
        """If the failed task cannot be found, the model reports it as skipped."""
        resend = self.workflow.resend
        if resend not in REPAIRS:
            self.send()
            return
        self.root, client = Chain(self.root.parts[1:]), self._site.client
        task_id = first.runs_of(self.root.parts[0].name)[-1].task_id
        if resend is Resend.OPERATOR_RETRY:
            run_again(client, TaskFilter(task_id=task_id), skip_errbacks=False)
            return
        # A task is not parked if a second worker is lost while it is finalizing the task.
        is_parked = resend is Resend.UNPARK and any(
            place.state == "parked" for place in client.find_tasks([task_id])[task_id]
        )
        queue, state = (PARKING, "parked") if is_parked else (FAILED_TASKS, "ready")
        apply_action(client, Selection(queue, state, task_id=task_id), redrive(client, queue))
