"""The status of the workflow behind an ID, which every interface shows.

A workflow is the task or group with the ID, and every task that leads to it. That is narrower than
its stages, which have all tasks with the same root.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.client import Client
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.status import Status
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow import stage_views, views
from broker.tasks.workflow.graph import Graph, Node
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.own_progress import ReadResult, read_outcome, read_running
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.stage_views import VerdictState
from broker.tasks.workflow.status_views import StepFailure, WorkflowState, WorkflowStatus
from broker.tasks.workflow.step_batch import later_ids, read_batch
from broker.tasks.workflow.step_reader import BUDGET_S, StepReader
from broker.tasks.workflow.traces import attention_key, trace_of_message
from broker.tasks.workflow.verdict import Verdict
from broker.tasks.workflow.views import TaskLine
from broker.wire.task_ends import sanitize_name

LISTED_MAX: Final = 100
"""Maximum number of failures, and of running steps, in a status."""
ROUNDS_MAX: Final = 4
"""Maximum number of times that a workflow is read because its steps finish during the reading."""
REREAD_MAX: Final = 1000
"""A running workflow with more steps is not read again only to learn its total."""
NOT_FOUND: Final = (
    "The ID was not found in this virtual host. It may not have been sent yet, as with an "
    "outbox or an open transaction, or it may have been dismissed, or be older than the task "
    "history."
)
_DONE: Final = (Status.SUCCEEDED, Status.MERGED, Status.IGNORED, Status.REPLACED)
_UNFINISHED: Final = (*stage_views.ACTIVE, Status.NOT_SENT)


class IdKind(Enum):
    """What an ID identifies."""

    TASK = "task"  #: a task that has been sent
    GROUP = "group"
    UNSENT = "unsent"  #: a later step, including one that will inherit the ID of a replaced task
    UNKNOWN = "unknown"


class Workflow(NamedTuple):
    """A workflow's status, with the steps behind it."""

    status: WorkflowStatus
    kind: IdKind
    workflow_id: str  #: the ID that `delay()` returned for the whole workflow around the given ID
    waiting: tuple[TaskLine, ...] = ()  #: includes scheduled and prefetched steps
    running: tuple[TaskLine, ...] = ()
    open_ids: frozenset[str] = frozenset()  #: waiting, running, or yet to be sent
    step_ids: frozenset[str] = frozenset()
    link_ids: frozenset[str] = frozenset()  #: each step has one of them, or leads to one
    abandoned_ids: frozenset[str] = frozenset()  #: left without a state by a step that ended early


def read_status(client: Client, id: str, read_result: ReadResult | None = None) -> WorkflowStatus:
    """Return the status of the workflow with an ID. See `resolve_id`."""
    return resolve_id(client, id, read_result).status


def resolve_id(client: Client, id: str, read_result: ReadResult | None = None) -> Workflow:
    """Return what an ID identifies, and the steps that lead to it.

    Args:
        read_result: Returns a task's entry in the application's result backend, or None. By
            default, RaftMQ's backend is read. Results provide custom states, and the outcome of a
            workflow that has left the history.

    Raises:
        AccessRefused: The user lacks the app role.
    """
    return next(resolve_ids(client, [id], read_result))


def resolve_ids(
    client: Client, ids: Iterable[str], read_result: ReadResult | None = None
) -> Iterator[Workflow]:
    """Yield `resolve_id` of up to `ANY_OF_MAX` IDs in any order, with about as few requests.

    Of several IDs, the remaining ones are omitted if a search has a gap or finds too many tasks.
    """
    size = client.tasks.size()
    readers = {id: StepReader(client, id, read_result, size) for id in ids}
    thorough: set[str] = set()
    for left in reversed(range(ROUNDS_MAX)):
        parts = None
        if len(plain := readers.keys() - thorough) > 1:
            parts = read_batch(client, plain, size, min(readers[id].since_ms for id in plain))
            if parts is None:
                return
        found: list[Workflow] = []
        for id, reader in list(readers.items()):
            reader.read_round(parts.get(reader.id) if parts else None, is_thorough=id in thorough)
            with closing(reader.build_graph()) as graph:
                target = graph.find(reader.id)
                steps = graph.leading_to(target) if target else []
                if reader.is_stable or not left or _is_conclusive(graph, steps):
                    workflow = _Summary(client, id, reader, graph, steps, read_result).workflow()
                    found.append(workflow._replace(link_ids=readers.pop(id).link_ids))
                elif _may_lack_steps(graph, steps) and not _is_active(steps):
                    thorough.add(id)
                else:
                    thorough.discard(id)
        yield from _with_own_progress(client, found, read_result)


def _with_own_progress(
    client: Client, found: list[Workflow], read_result: ReadResult | None
) -> Iterator[Workflow]:
    started = [sorted(e.running, key=lambda line: line.begun_ms or 0)[:LISTED_MAX] for e in found]
    steps = iter(read_running(client, [line for own in started for line in own], read_result))
    for each, own in zip(found, started, strict=True):
        yield each._replace(status=replace(each.status, running=list(islice(steps, len(own)))))


def _is_conclusive(graph: Graph, steps: list[Node]) -> bool:
    """Return whether a reading shows a running workflow so well that another would add nothing."""
    is_plain = not any(node.state in stage_views.STOPPING for node in steps)
    return _is_active(steps) and (len(steps) > REREAD_MAX or (is_plain and graph.names_all(steps)))


def _is_active(steps: list[Node]) -> bool:
    return any(node.state in views.IN_PROGRESS for node in steps)


def _may_lack_steps(graph: Graph, steps: list[Node]) -> bool:
    """Return whether a message that was missed could be a step. Otherwise, that gap is harmless."""
    for node in steps:
        is_due = node.count and not node.was_sent and node.state != Status.NOT_RUN
        if is_due and not any(each.state in _UNFINISHED for each in node.awaited):
            return True
        if not node.count and not (node.next and node.next.was_sent) and not graph.has_size(node):
            senders = [each for each in node.awaited if each.own_group is not node]
            if all(each.state in _DONE or each.members for each in senders):
                return True
    return not steps


class _Summary:
    """Derives a `Workflow` from the steps that lead to an ID, of which the last has that ID."""

    def __init__(
        self,
        client: Client,
        id: str,
        reader: StepReader,
        graph: Graph,
        steps: list[Node],
        read_result: ReadResult | None,
    ) -> None:
        self._client, self._id, self._read_result = client, id, read_result
        self._reader, self._graph, self._steps = reader, graph, steps
        self._target = graph.find(reader.id)
        self._tasks = [node for node in steps if node.count]
        self._lines = [node.line for node in self._tasks if node.line and node.was_sent]

    def workflow(self) -> Workflow:
        if self._target is None or not self._lines:
            return self._from_result()
        done = sum(node.state in _DONE for node in self._tasks)
        attempts = {each.line.task_id for node in self._tasks for each in node.traces}
        lines = [n.line for n in self._tasks if n.line and n.state in views.IN_PROGRESS]
        return Workflow(
            status=self._status(self._target, done),
            kind=self._kind(self._target),
            workflow_id=self._workflow_id(self._target),
            waiting=tuple(line for line in lines if line.state != Status.RUNNING),
            running=tuple(line for line in lines if line.state == Status.RUNNING),
            open_ids=_task_ids(node for node in self._tasks if node.state in _UNFINISHED),
            step_ids=_task_ids(self._tasks) | attempts,
            abandoned_ids=_task_ids(_abandoned(self._tasks)),
        )

    def _kind(self, target: Node) -> IdKind:
        if not target.count:
            return IdKind.GROUP
        return IdKind.TASK if target.was_sent else IdKind.UNSENT

    def _workflow_id(self, target: Node) -> str:
        last = self._graph.last_after(target)
        return self._id if last.id == self._reader.id else last.id

    def _from_result(self) -> Workflow:
        """Without a run or a message, only a stored result can show how the workflow has ended."""
        gaps = [*self._reader.queue_gaps, *self._reader.history_gaps(())]
        outcome = self._stored_outcome()
        if outcome is None and canceled_among(self._client, [self._reader.id]):
            is_finished = not self._reader.queue_gaps
            state = WorkflowState.CANCELED
            status = WorkflowStatus(id=self._id, state=state, is_finished=is_finished, gaps=gaps)
            return Workflow(status, IdKind.UNKNOWN, self._id)
        if outcome is None:
            status = WorkflowStatus(
                id=self._id, state=WorkflowState.UNKNOWN, gaps=[NOT_FOUND, *gaps]
            )
            return Workflow(status, IdKind.UNKNOWN, self._id)
        gaps.insert(0, "The workflow's runs are not in the history, so this is its stored result.")
        state = _state_of(outcome)
        status = WorkflowStatus(
            id=self._id,
            state=state,
            done=int(state is WorkflowState.SUCCEEDED),
            is_finished=state is WorkflowState.SUCCEEDED or not self._reader.queue_gaps,
            failures=[_failure(outcome)] if state is WorkflowState.FAILED else [],
            gaps=gaps,
        )
        return Workflow(status, IdKind.TASK, self._id)

    def _stored_outcome(self) -> TaskLine | None:
        return read_outcome(self._client, self._id, self._read_result)

    def _status(self, target: Node, done: int) -> WorkflowStatus:
        reader, graph, steps = self._reader, self._graph, self._steps
        history_gaps = reader.history_gaps(self._lines)
        is_named = graph.names_all(steps)
        queue_gaps = reader.queue_gaps if _may_lack_steps(graph, steps) else []
        verdict = Verdict(graph, [*queue_gaps, *history_gaps], among=steps)
        is_active = not reader.is_stable or any(map(_may_run, self._tasks))
        is_active |= reader.is_polled and any(n.state == Status.NOT_SENT for n in self._tasks)
        state = self._state(verdict, target, is_active)
        failed = verdict.failures if state in (WorkflowState.FAILED, WorkflowState.CANCELED) else []
        is_finished = not (is_active or queue_gaps) and state is not WorkflowState.UNKNOWN
        if state is WorkflowState.UNKNOWN and not is_active and (stored := self._stored_outcome()):
            state = _state_of(stored)
            failed = [stored] if state is WorkflowState.FAILED else []
            is_finished = state is WorkflowState.SUCCEEDED or not queue_gaps
        if state is WorkflowState.SUCCEEDED:  # a step can be lost after it has sent the next one
            done = sum(node.count for node in self._tasks)
        is_exact = is_named and not (queue_gaps or history_gaps)
        gaps = verdict.gaps
        if not (is_exact or gaps):
            gaps = ["The number of steps is not known, because some have not been sent."]
        return WorkflowStatus(
            id=self._id,
            state=state,
            done=done,
            total=sum(node.count for node in self._tasks) if is_exact else None,
            is_finished=is_finished,
            failures=[_failure(line) for line in sorted(failed, key=attention_key)[:LISTED_MAX]],
            gaps=gaps,
        )

    def _state(self, verdict: Verdict, target: Node, is_active: bool) -> WorkflowState:
        # The success of the last task shows that of the others, even if their runs are gone.
        has_succeeded = target.count and target.state in (Status.SUCCEEDED, Status.MERGED)
        if verdict.state == VerdictState.CANCELED and not has_succeeded:
            return WorkflowState.CANCELED
        if verdict.failures and not has_succeeded:
            return WorkflowState.FAILED
        if verdict.state == VerdictState.STOPPED and not has_succeeded:
            return WorkflowState.CANCELED
        if is_active:
            has_started = any(
                line.ended_ms or line.retries or line.state == Status.RUNNING
                for line in (each.line for node in self._tasks for each in node.traces)
            )
            return WorkflowState.RUNNING if has_started else WorkflowState.QUEUED
        if has_succeeded:
            return WorkflowState.SUCCEEDED
        is_ignored = any(node.state == Status.IGNORED for node in (target, *target.members))
        if verdict.state == VerdictState.ENDED_EARLY or is_ignored:
            return WorkflowState.ENDED_EARLY
        return WorkflowState.UNKNOWN if verdict.gaps else WorkflowState.SUCCEEDED


def _may_run(node: Node) -> bool:
    """A lost task may turn out to have succeeded, and a revoked one may have started."""
    if node.state in stage_views.ACTIVE:
        return True
    messages = (each for each in node.traces if each.line is node.line and not each.line.ended_ms)
    return any(
        each.line.state == Status.LOST or each.evidence.may_have_started for each in messages
    )


def _abandoned(tasks: list[Node]) -> list[Node]:
    if not any(node.ends_chain or node.state == Status.IGNORED for node in tasks):
        return []
    return [node for node in tasks if node.state in (Status.IGNORED, Status.NOT_RUN)]


def _task_ids(nodes: Iterable[Node]) -> frozenset[str]:
    return frozenset(node.id for node in nodes if "\0" not in node.id)


def _state_of(stored: TaskLine) -> WorkflowState:
    if stored.state == Status.SUCCEEDED:
        return WorkflowState.SUCCEEDED
    return WorkflowState.CANCELED if stored.state == Status.REVOKED else WorkflowState.FAILED


def _failure(line: TaskLine) -> StepFailure:
    return StepFailure(
        task_id=line.task_id,
        task=line.task,
        state=str(line.state),
        error=line.error,
        message=line.message or line.note,
    )


# --- other questions about IDs ------------------------------------------------------------


def find_open_ids(client: Client, ids: Iterable[str]) -> tuple[set[str], list[str]]:
    """Return the IDs that a task in the queues may lead to, and the gaps of that search.

    It takes a few requests per thousand IDs, whereas `resolve_id` takes ten for one.
    """
    given, limits = {sanitize_name(id): id for id in ids}, SearchBudget(BUDGET_S)
    around, found = StatusContext(client), set[str]()
    for message in QueueReader(client, limits).linked(list(given.values())):
        trace = trace_of_message(message, around)
        found.update((trace.ids | later_ids(trace)) & given.keys())
    return {given[id] for id in found}, limits.gaps


def find_sent_workflows(client: Client, workflow: Workflow) -> list[str]:
    """Return the IDs of the unfinished workflows whose first tasks a workflow's steps have sent."""
    senders = workflow.step_ids - {line.task_id for line in workflow.waiting}
    around, found = StatusContext(client), dict[str, None]()
    queues = QueueReader(client, SearchBudget(BUDGET_S))
    for message in queues.linked(sorted(senders)):
        trace = trace_of_message(message, around)
        is_sent = trace.line.parent_id in senders or trace.line.root_id in senders
        is_other = trace.line.task_id not in workflow.step_ids and message.task != views.UNLOCK
        if is_sent and is_other and trace.line.state in views.IN_PROGRESS:
            found[trace.workflow_id] = None
    return [id for id in found if id not in (workflow.status.id, workflow.workflow_id)]
