"""Actions that change a worker's queues or pool size, or shut the worker down."""

import uuid
from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, Plan, Report
from broker.actions.fields import ONLY_HTTP
from broker.actions.tasks.worker_inbox import SessionChoice, ask_worker, find_worker
from broker.text.formatting import excerpt
from broker.wire import running_tasks as wire
from broker.wire.access import Role
from broker.wire.running_tasks import WorkerReply, WorkerRequest
lazy from broker.client import Client

_Queue = Annotated[str, Meta(max_length=255, description="One of the worker's queues.")]


class WorkerChangeView(msgspec.Struct, frozen=True):
    """A change that a worker has accepted."""

    worker: str
    pending: bool  #: a task is blocking the worker, which applies the change afterward
    text: str  #: the outcome, for display


class _WorkerChange(Action, kw_only=True):
    method = "POST"
    role = Role.APP  # which may also publish Celery's control commands
    verb: ClassVar[str]
    outcome: ClassVar[str]

    name: str
    session: SessionChoice = 0
    vhost: Annotated[str, ONLY_HTTP] = "/"

    @classmethod
    def audit_name(cls) -> str:
        return wire.AUDIT_NAMES[cls.verb]

    def plan(self, client: Client) -> Plan:
        self._ask(client, request := self._request(dry_run=True))
        text = f"make worker {excerpt(self.name)} {wire.change_text(request)}"
        return Plan(text, {"worker": self.name})

    def act(self, client: Client) -> WorkerChangeView:
        reply = self._ask(client, request := self._request(dry_run=False))
        text = self.outcome.format(queue=excerpt(request.queue), concurrency=request.concurrency)
        if reply.is_pending:
            text = f"is busy, and will {wire.change_text(request)} once no task is blocking it"
        return WorkerChangeView(self.name, reply.is_pending, f"worker {excerpt(self.name)} {text}")

    def report(self, client: Client, answer: WorkerChangeView) -> Report:
        return Report(answer.text, msgspec.to_builtins(answer))

    def _request(self, *, dry_run: bool) -> WorkerRequest:
        return WorkerRequest(
            uuid.uuid4().hex,
            self.verb,
            worker=self.name,
            queue=getattr(self, "queue", ""),
            concurrency=getattr(self, "concurrency", 0),
            dry_run=dry_run,
        )

    def _ask(self, client: Client, request: WorkerRequest) -> WorkerReply:
        return ask_worker(client, find_worker(client, self.name, self.session), request)


class StopWorkerQueue(_WorkerChange, kw_only=True):
    """Make a worker stop consuming a queue, until it is resumed or the worker restarts.

    The worker still runs the tasks that it has already received. To stop all workers, use
    `raftmq queue pause`.
    """

    command = "worker stop-queue"
    path = "/workers/{name}/stop-queue"
    operation_name = "stopWorkerQueue"
    verb = wire.STOP_QUEUE
    outcome = "has stopped consuming queue '{queue}'"

    queue: _Queue


class ResumeWorkerQueue(_WorkerChange, kw_only=True):
    """Make a worker consume one of its stopped queues again."""

    command = "worker resume-queue"
    path = "/workers/{name}/resume-queue"
    operation_name = "resumeWorkerQueue"
    verb = wire.RESUME_QUEUE
    outcome = "is consuming queue '{queue}'"

    queue: _Queue


class ResizeWorker(_WorkerChange, kw_only=True):
    """Set the concurrency of a worker's pool, until the worker restarts.

    The prefetch limit changes in proportion. Only idle slots can be removed, and a pool can grow
    to 200 processes or 10,000 greenlets. The solo and threads pools, and workers that use
    --autoscale, cannot be resized.
    """

    command = "worker resize"
    path = "/workers/{name}/resize"
    verb = wire.RESIZE
    outcome = "has a concurrency of {concurrency}"

    concurrency: Annotated[
        int, Meta(ge=1, le=wire.CONCURRENCY_MAX, description="The new size of the pool.")
    ]


class ShutDownWorker(_WorkerChange, kw_only=True):
    """Shut a worker down once its running tasks have finished.

    Resumable tasks stop at their next checkpoint and are requeued, as are reserved tasks. The
    command does not wait for the worker to exit, and a process manager may then restart it.
    """

    command = "worker shutdown"
    path = "/workers/{name}/shutdown"
    asks = True
    verb = wire.SHUTDOWN
    outcome = "is shutting down"


ACTIONS: Final = (StopWorkerQueue, ResumeWorkerQueue, ResizeWorker, ShutDownWorker)
