"""Sends a workflow, and sends it again in the ways that must each start a new call."""

from celery import uuid
from celery.result import GroupResult

from broker.tasks.repair.retry import run_again
from broker.tasks.selection import Selection, apply_action, redrive
from broker.wire.queues import FAILED_TASKS
from broker.wire.tasks import TaskFilter
from tests.chaos.workflows.canvas import PARKING, build, stamp
from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.history import History
from tests.chaos.workflows.plan import REPAIRS, Chain, Resend, Workflow


class Sender:
    def __init__(self, site: Deployment, workflow: Workflow) -> None:
        self.workflow, self._site = workflow, site
        self.root = workflow.root  #: the part of the workflow that was sent last
        self.id = ""  #: the one that an application would store
        self.result: str | list[str] = ""
        self._signature = stamp(build(site.app, workflow.root), str(workflow.number))
        if workflow.resend is Resend.FROZEN:
            self._signature.freeze()
        elif workflow.resend is Resend.TASK_ID:
            self._signature.set(task_id=uuid())

    @property
    def result_ids(self) -> list[str]:
        return self.result if isinstance(self.result, list) else [self.result]

    def can_resend(self, first: History) -> bool:
        resend = self.workflow.resend
        if resend not in REPAIRS:
            return resend is not None
        if self._site.cluster is None or first.losses:  # its step may never have failed
            return False
        is_kept = self._site.options.acks == "safe"  # in `celery.failed`
        return is_kept or resend is Resend.OPERATOR_RETRY or self._is_parked(first)

    def send(self) -> None:
        result = self._signature.apply_async()
        self.id, is_group = result.id, isinstance(result, GroupResult)
        self.result = [each.id for each in result.results] if is_group else result.id

    def resend(self, first: History) -> None:
        """If the failed task cannot be found, the model reports it as skipped."""
        resend = self.workflow.resend
        if resend not in REPAIRS:
            self.send()
            return
        task_id, is_parked = self._failed_id(first), self._is_parked(first)
        self.root, client = Chain(self.root.parts[1:]), self._site.client
        if resend is Resend.OPERATOR_RETRY:
            run_again(client, TaskFilter(task_id=task_id), skip_errbacks=False)
            return
        queue, state = (PARKING, "parked") if is_parked else (FAILED_TASKS, "ready")
        apply_action(client, Selection(queue, state, task_id=task_id), redrive(client, queue))

    def _failed_id(self, first: History) -> str:
        return first.runs_of(self.root.parts[1].name)[-1].task_id

    def _is_parked(self, first: History) -> bool:
        """A task is not parked if a second worker is lost while it is finalizing the task."""
        places = self._site.client.find_tasks([task_id := self._failed_id(first)])[task_id]
        return self.workflow.resend is Resend.UNPARK and any(e.state == "parked" for e in places)
