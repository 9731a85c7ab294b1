"""Selects the failed steps of a workflow for a retry, and finds the obstacles to completing it."""

from contextlib import closing
from math import inf
from typing import Final, NamedTuple

from broker.client import Client, TaskRun
from broker.errors import PreconditionFailed
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.status import Status
from broker.tasks.repair.failed_runs import ProgressReporter
from broker.tasks.repair.retry import RUNS_MAX, Selection, Verdict, select_retries
from broker.tasks.repair.retry_effects import EffectReader
from broker.tasks.workflow.graph import Graph
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.reader import WorkflowReader
from broker.tasks.workflow.verdict import Verdict as WorkflowVerdict
from broker.wire.task_ends import STATE_NAMES, is_failed_body
from broker.wire.tasks import TaskFilter

MARGIN_MS: Final = 60_000
"""How long before the first run of a workflow its failed chord body may have been recorded."""
_STOPPED: Final = {
    Status.REVOKED: "was revoked or has expired, so it and its later steps must be sent again",
    Status.EXPECTED: (
        "raised an error that it declares in `throws`: retry it with the state 'expected'"
    ),
}
_BLOCKS_CHORD: Final = "raised Ignore or ended its chain early, so its chord is still waiting"
_UNSENT: Final = (Verdict.WITHOUT_MESSAGE, Verdict.WITHOUT_QUEUE, Verdict.UNVERIFIED)


class Steps(NamedTuple):
    failed: Selection
    warnings: list[str]
    repeated: dict[str, list[str]]  #: the finished steps that each retry would repeat
    workflow_ids: set[str]  #: the IDs of the workflow's roots and groups


def select_steps(client: Client, id: str, wanted: TaskFilter, say: ProgressReporter) -> Steps:
    """Return the failed steps of a workflow that match a filter.

    Failed errbacks are not steps, and chord bodies that were never sent need no retry.

    Raises:
        NotFound: The ID is unknown.
        PreconditionFailed: The workflow has been canceled.
    """
    if canceled_among(client, [id]):
        raise PreconditionFailed(f"workflow '{id}' was canceled, and cannot be retried")
    say("reading the workflow")
    with closing(WorkflowReader(client, id, SearchBudget(inf), RUNS_MAX).read_runs()) as graph:
        return _select(client, id, graph, wanted, say)


def _select(
    client: Client, id: str, graph: Graph, wanted: TaskFilter, say: ProgressReporter
) -> Steps:
    verdict, traces = WorkflowVerdict(graph), [t for node in graph.nodes for t in node.traces]
    lines, errbacks = [each.line for each in traces], set(verdict.errbacks)
    roots = {line.root_id for line in lines} or {id}  # only kept tasks may be left of it
    groups = {f.task_id: f.group_id for each in traces for f in each.followers}
    groups |= {line.task_id: line.group_id for line in lines if line.group_id}
    chords: dict[tuple[str, int], str] = {}  #: the chord whose failure each unsent body records

    def is_step(run: TaskRun) -> bool:
        node = graph.find(run.task_id)
        if not is_failed_body(run.sent_ms, run.error):
            return run.root_id in roots and node not in errbacks
        # The error names the failed part. The body's own chord may be a later one, and unsent.
        part = run.message.removeprefix("Dependency ").partition(" raised")[0]
        own = next((each.id for each in (node.awaited if node else ()) if each.is_header), "")
        chords[run.task_id, run.ended_ms] = group = groups.get(part) or own
        return bool(group)

    since_ms = min((line.ended_ms or line.sent_ms or 0 for line in lines), default=0) - MARGIN_MS
    chosen = select_retries(client, wanted, say, is_step, since_ms)
    reader, selected = EffectReader(client), {STATE_NAMES[state] for state in wanted.states}
    warnings = [
        f"step {node.task} {_STOPPED[node.state]}"
        for node in verdict.steps
        if node.state in _STOPPED and node.state not in selected
    ]
    warnings += [f"step {node.task} {_BLOCKS_CHORD}" for node in verdict.blockers]
    warnings += [
        f"step {run.task} was dismissed, so its later steps will not run unless you retry it by ID"
        for run in chosen.dismissed
    ]
    repeated = {}
    for run, decision in list(chosen.verdicts.items()):
        node = graph.find(run.task_id)
        if group := chords.get((run.task_id, run.ended_ms)):
            del chosen.verdicts[run]
            if decision in _UNSENT:
                warnings.append(reader.chord_state(group).warning(run.task))
        elif decision in _UNSENT:
            warnings.append(f"step {run.task} is skipped, so its later steps will not run")
        elif decision is Verdict.SENT and node and node.line:
            repeated[run.new_id] = [
                each.task for each in graph.sent_after(node) if each.task in run.links.steps
            ]
    return Steps(chosen, warnings, repeated, {id, *roots, *filter(None, groups.values())})
