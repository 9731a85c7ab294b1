"""Finds the workflows that have most recently failed and have not been repaired."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from broker.client import Client
from broker.client.session.checks import chunked
from broker.tasks.workflow.graph import enclosing_body
from broker.tasks.workflow.history import HistoryReader, SearchBudget
from broker.tasks.workflow.traces import Trace
from broker.tasks.workflow.verdict import ACCIDENTS
from broker.tasks.workflow.views import GROUP, TaskLine
from broker.tasks.workflow_list.outcomes import WorkflowOutcomes
from broker.tasks.workflow_list.views import FailedStep, FailedWorkflow
from broker.wire.base import convert_struct
from broker.wire.task_ends import FAILED, EndState, is_derived_id, is_failed_body
from broker.wire.tasks import TaskFilter, matches_task_name

FAILURES_MAX: Final = 5000
REMOVED_MAX: Final = 500
"""Number of the newest failed and of revoked runs among which workflows are searched for."""
ROOTS_PER_SEARCH: Final = 50
TIME_BUDGET_S: Final = 5.0


def find_failed_workflows(
    client: Client, limit: int, name: str, since_ms: int
) -> tuple[list[FailedWorkflow], list[str]]:
    """Return up to `limit` workflows, newest failure first, and notes on what was skipped."""
    limits = SearchBudget(TIME_BUDGET_S)
    past = HistoryReader(client, limits)
    failures = past.runs(TaskFilter(since_ms=since_ms, states=FAILED), FAILURES_MAX)
    removed = past.runs(
        TaskFilter(since_ms=since_ms, states=(EndState.REVOKED,)), REMOVED_MAX
    ).traces
    traces = failures.traces + [each for each in removed if each.line.message.startswith(ACCIDENTS)]
    traces.sort(key=lambda each: -(each.line.ended_ms or 0))
    if len(removed) == REMOVED_MAX:
        limits.note_gap(f"Only the newest {REMOVED_MAX} removed tasks were searched for workflows.")
    known = {each.line.task_id: each for each in reversed(traces)}
    rows = (_view(step, known, past) for step in _failed_steps(client, traces, limits))
    named = (
        e
        for e in rows
        if not name or any(matches_task_name(n, name) for n in (e.name, e.step.task))
    )
    found = list(islice(named, limit))
    if past.is_kept and not failures.is_complete and len(found) < limit:
        count = len(failures.traces)
        limits.note_gap(f"Only the newest {count:,} failed runs were searched for workflows.")
    return found, limits.gaps


def _failed_steps(
    client: Client, failures: list[Trace], limits: SearchBudget
) -> Iterator[TaskLine]:
    roots = {
        each.line.root_id: each.line.ended_ms or 0 for each in failures
    }  # the oldest one's time
    # An unsent body is the root of its errbacks, which are not steps.
    bodies = {t.line.task_id for t in failures if is_failed_body(t.line.sent_ms, t.line.error)}
    sent = (t for t in failures if not (t.line.parent_id and t.line.root_id in bodies))
    workflows = {each.line.root_id for each in sent if _is_step(each)}
    # The parts of a group that no task has sent have separate roots.
    linked = {
        each.line.task_id: {each.line.group_id, *(id for f in each.followers for id in f.ids)}
        for each in failures
    }
    listed: set[str] = set()
    for batch in chunked(filter(workflows.__contains__, roots), ROOTS_PER_SEARCH):
        found = WorkflowOutcomes(client, {id: roots[id] for id in batch}, limits.search_deadline())
        if found.unchecked:
            limits.note_gap("The search timed out before checking every failed workflow.")
        steps = list(filter(None, map(found.failed.get, batch)))
        with_failed_part = {id for each in steps for id in linked.get(each.task_id, ())}
        for step in steps:
            ids = {step.task_id, *linked.get(step.task_id, ()), *linked.get(step.root_id, ())}
            is_body = is_failed_body(step.sent_ms, step.error)
            if listed.isdisjoint(ids) and not (is_body and step.task_id in with_failed_part):
                listed |= ids - {""}
                yield step


def _is_step(trace: Trace) -> bool:
    """An operator's retry has a parent too, which does not make a single task a workflow."""
    line = trace.line
    has_sender = line.root_id != line.task_id and not is_derived_id(line.task_id)
    is_body = is_failed_body(line.sent_ms, line.error)
    return bool(line.group_id or trace.followers or has_sender or is_body)


def _view(step: TaskLine, known: dict[str, Trace], past: HistoryReader) -> FailedWorkflow:
    root = known.get(step.root_id)
    if root is None and not past.limits.is_exhausted():
        root = next(iter(past.runs(TaskFilter(task_id=step.root_id), 1).traces), None)
    name = step.task if root is None else _name(root)
    return FailedWorkflow(step.root_id, name, convert_struct(FailedStep, step))


def _name(root: Trace) -> str:
    """Each part of a chord may be a root, so a chord is named after its body, as while open."""
    body = enclosing_body(root.line, root.followers)
    return body.task if body and body.task not in ("", GROUP) else root.line.task
