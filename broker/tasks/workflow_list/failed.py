"""Finds the workflows that have most recently failed and have not been repaired."""

from collections.abc import Callable, Iterator
from functools import cache
from itertools import islice
from typing import Final

from broker.client import Client
from broker.client.session.checks import chunked
from broker.tasks.workflow.history import HistoryReader, SearchBudget, read_failure
from broker.tasks.workflow.traces import Trace
from broker.tasks.workflow.verdict import ACCIDENTS
from broker.tasks.workflow.views import GROUP, TaskLine
from broker.tasks.workflow_list.identity import identify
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

    @cache
    def run_of(id: str) -> Trace | None:
        if id in known or limits.is_exhausted():
            return known.get(id)
        return next(iter(past.runs(TaskFilter(task_id=id), 1).traces), None)

    def has_name(row: FailedWorkflow) -> bool:
        root = run_of(row.id)
        names = row.name, row.step.task, root.line.task if root else row.name
        return any(matches_task_name(each, name) for each in names)

    rows = (_view(client, step, run_of, past) for step in _failed_steps(client, traces, limits))
    found = list(islice(filter(has_name, rows) if name else rows, limit))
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


def _view(
    client: Client, step: TaskLine, run_of: Callable[[str], Trace | None], past: HistoryReader
) -> FailedWorkflow:
    run = run_of(step.task_id) or Trace(step)
    # Only the message has the tasks of a group that ends the workflow.
    ends_in_group = run.is_kept and run.followers and run.followers[-1].task == GROUP
    if ends_in_group and (failure := read_failure(client, run.line)):
        run = run._replace(links=failure.embed)
    found = identify(past, [run])
    if found.is_single and step.root_id != step.task_id and (root := run_of(step.root_id)):
        found = identify(past, [root])
    return FailedWorkflow(
        id=step.root_id,
        name=found.name,
        step=convert_struct(FailedStep, step),
        workflow_id=found.id,
        key=found.key,
        identifiers=found.identifiers,
    )
