"""Arranges a workflow's graph in a bounded number of stages and boxes. Does no I/O."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from broker.tasks.model.status import Status
from broker.tasks.workflow import stage_views as views
from broker.tasks.workflow.graph import Graph, Node, dependency_order
from broker.tasks.workflow.stage_views import (
    StageBox,
    StageRow,
    VerdictState,
    WorkflowStage,
    WorkflowStages,
    urgency,
)
from broker.tasks.workflow.tree import tree_rows
from broker.tasks.workflow.verdict import Verdict
from broker.text.formatting import count_text

UNFOLDED_MAX: Final = 10
"""In a workflow with more stages, consecutive stages in the same state are folded into one."""
STAGES_MAX: Final = 40
BOXES_MAX: Final = 6
ROWS_MAX: Final = 8
FAILURES_MAX: Final = 3


class _Box(NamedTuple):
    kind: str
    nodes: list[Node]
    after: str = ""


def lay_out(graph: Graph, id: str, gaps: Sequence[str]) -> WorkflowStages:
    """Return the stages of a workflow, with the box that contains `id` marked."""
    verdict, current = Verdict(graph, gaps), graph.find(id)
    stages, steps = _stages(verdict.steps), verdict.steps
    is_alone = sum(len(box.nodes) for boxes in stages for box in boxes) < 2
    failed = [node for node in steps if node.state in views.FAILED]
    tree = tree_rows(steps, current)
    is_branching = bool(tree) and any(len(boxes) > 1 for boxes in stages)
    return WorkflowStages(
        state=verdict.state,
        sentence=_headline(verdict, stages, is_numbered=not is_branching),
        states=_counts(steps),
        stages=[] if is_alone and not verdict.errbacks else _folded(stages, current),
        errbacks=_rows(verdict.errbacks),
        failed_steps=sum(node.was_sent and not node.forbids_retry for node in failed),
        gaps=verdict.gaps,
        tree=tree,
        is_canceled=current is not None and current.forbids_retry,
    )


def _stages(nodes: list[Node]) -> list[list[_Box]]:
    """Put each outermost group and each other task one stage after the last one that it follows."""
    members: dict[Node, list[Node]] = {}
    for node in nodes:
        members.setdefault(node.group or node, []).append(node)
    earlier = {
        unit: dict.fromkeys(each.group or each for node in some for each in node.earlier)
        for unit, some in members.items()
    }
    depths: dict[Node, int] = {}
    stages: dict[int, dict[object, _Box]] = {}
    for unit in dependency_order(members, lambda unit: filter(members.get, earlier[unit])):
        last = max(filter(depths.get, earlier[unit]), key=depths.__getitem__, default=None)
        depth = depths[unit] = 1 + (depths[last] if last else 0)
        names = frozenset(node.task for node in members[unit] if node.count)
        if not names and unit.state == Status.SUCCEEDED:
            continue  # an empty group
        kind = views.HEADER_BOX if unit.is_header else views.GROUP_BOX
        kind = views.TASKS_BOX if unit.count else kind
        after = (
            next((each.task for each in reversed(members[last]) if each.task), "") if last else ""
        )
        box = stages.setdefault(depth, {}).setdefault((kind, names), _Box(kind, [], after))
        box.nodes.extend(members[unit])
    return _aligned([list(stages[depth].values()) for depth in sorted(stages)])


def _aligned(stages: list[list[_Box]]) -> list[list[_Box]]:
    """Order the boxes of each stage like their successors, so that branches do not cross."""
    for later, boxes in pairwise(reversed(stages)):
        places = {box.after: at for at, box in reversed(list(enumerate(later)))}
        boxes.sort(key=lambda box: min(places.get(node.task, len(later)) for node in box.nodes))
    return stages


def _folded(stages: list[list[_Box]], current: Node | None) -> list[WorkflowStage]:
    nodes = [[node for box in boxes for node in box.nodes] for boxes in stages]
    states = ["", *map(_state, nodes), ""]

    def fold_key(at: int) -> int:
        is_plain = len(set(states[at : at + 3])) == 1 and current not in nodes[at]
        return -1 if is_plain and len(stages) > UNFOLDED_MAX else at

    spans = [list(span) for _, span in groupby(range(len(stages)), fold_key)]
    if len(spans) > STAGES_MAX:
        middle = slice(STAGES_MAX // 2 - 1, -STAGES_MAX // 2)
        spans[middle] = [[at for span in spans[middle] for at in span]]
    found: list[WorkflowStage] = []
    places: dict[Node, int] = {}  # in the previous stage
    for span in spans:
        boxes = [box for at in span for box in stages[at]]
        if len(span) > 1:
            boxes = [_merged(boxes)]
        elif len(boxes) > BOXES_MAX:
            boxes.sort(key=lambda box: urgency(_state(box.nodes)))
            boxes[BOXES_MAX - 1 :] = [_merged(boxes[BOXES_MAX - 1 :])]
        if not found or len(found[-1].boxes) == 1:
            boxes = [box._replace(after="") for box in boxes]
        shown = [_view(box, current, places) for box in boxes]
        found.append(WorkflowStage(span[0] + 1, span[-1] + 1, shown))
        places = {node: at for at, box in enumerate(boxes) for node in box.nodes}
    return found


def _merged(boxes: list[_Box]) -> _Box:
    return _Box(views.FOLDED_BOX, [node for box in boxes for node in box.nodes])


def _view(box: _Box, current: Node | None, places: dict[Node, int]) -> StageBox:
    nodes, rows = box.nodes, _rows(box.nodes)
    lines = [node.line for node in nodes if node.line and node.was_sent]
    groups = [node.id for node in nodes if not node.count and node.group is None]
    ends = [line.ended_ms or 0 for line in lines]
    failed = [node.line for node in nodes if node.line and node.state in views.STOPPING]
    return StageBox(
        kind=box.kind,
        state=_state(nodes),
        states=_counts(nodes),
        group_id=groups[0] if lines and len(groups) == 1 and box.kind != views.FOLDED_BOX else "",
        rows=rows,
        omitted_rows=len({node.task for node in nodes if node.count}) - len(rows),
        failures=list({(each.task, each.error): each for each in failed}.values())[:FAILURES_MAX],
        after=box.after,
        begun_ms=min((line.begun_ms for line in lines if line.begun_ms), default=None),
        ended_ms=max(ends) if ends and all(ends) else None,
        is_current=current in nodes,
        follows=sorted({places[each] for node in nodes for each in node.earlier if each in places}),
    )


def _rows(nodes: list[Node]) -> list[StageRow]:
    named: dict[str, list[Node]] = {}
    for node in nodes:
        if node.count:
            named.setdefault(node.task, []).append(node)
    worst = {name: min(some, key=lambda n: urgency(n.state)) for name, some in named.items()}
    shown = sorted(worst, key=lambda name: urgency(worst[name].state))[:ROWS_MAX]
    return [
        StageRow(
            task=name,
            task_id=node.line.task_id if node.line else "",
            states=_counts(named[name]),
            retried=sum(each.is_retried for each in named[name]),
        )
        for name, node in worst.items()
        if name in shown
    ]


def _counts(nodes: Iterable[Node]) -> dict[Status, int]:
    counts: Counter[Status] = Counter()
    for node in nodes:
        counts[node.state] += node.count
    return {state: counts[state] for state in sorted(counts, key=urgency) if counts[state]}


def _state(nodes: list[Node]) -> Status:
    return min({node.state for node in nodes if node.count}, key=urgency, default=nodes[0].state)


def _headline(verdict: Verdict, stages: list[list[_Box]], *, is_numbered: bool) -> str:
    at, causes = "", set(verdict.causes)
    for number, boxes in enumerate(stages, 1):
        if node := next((n for box in boxes for n in box.nodes if n in causes), None):
            at = f" at {node.task}"
            if is_numbered and len(stages) > 1 and not verdict.gaps:  # gaps could change them
                at += f" (stage {number:,} of {len(stages):,})"
            break
    root = next(iter(verdict.steps), None)
    is_launcher = root and root.state == Status.SUCCEEDED and not (root.next or root.group)
    start = f"{root.task} succeeded, but its workflow" if root and is_launcher else "The workflow"
    retried = sum(node.is_retried for node in verdict.steps)
    after = f" after a retry of {count_text(retried, 'failed step')}" if retried else ""
    return {
        VerdictState.FAILED: f"{start} failed{at}.",
        VerdictState.STOPPED: f"{start} stopped{at}.",
        VerdictState.CANCELED: f"{start} was canceled{at}.",
        VerdictState.RUNNING: f"The workflow is in progress{at}.",
        VerdictState.UNKNOWN: "No failure was found, but the workflow's history is incomplete.",
        VerdictState.ENDED_EARLY: f"The workflow ended early{at}.",
        VerdictState.SUCCEEDED: f"The workflow succeeded{after}.",
    }[verdict.state]
