"""Decides how a workflow has ended, and which of its steps are the cause."""

from collections.abc import Sequence
from typing import Final

from broker.tasks.model.status import Status
from broker.tasks.workflow import stage_views as views
from broker.tasks.workflow.errbacks import find_errbacks
from broker.tasks.workflow.graph import Graph, Node
from broker.tasks.workflow.stage_views import VerdictState
from broker.tasks.workflow.traces import Trace
from broker.tasks.workflow.views import UNLOCK, TaskLine

ACCIDENTS: Final = ("expired", "dropped", "purged", "deleted with its queue")
"""How the reason of a revoked task starts if its removal was not aimed at that task."""
_MERGES: Final = ("merged", "superseded")


class Verdict:
    """A workflow's `state`, as in `WorkflowStages`, and the steps that are its `causes`.

    The states failure and stopped need only the unsuccessful runs and their retries.
    """

    def __init__(
        self, graph: Graph, gaps: Sequence[str] = (), *, among: Sequence[Node] | None = None
    ) -> None:
        """Judge a whole graph, or only the steps `among`, which lead to the last of them.

        `gaps` are the reasons why the graph may lack tasks. With any, it is not a success.
        """
        self.errbacks = find_errbacks(graph) if among is None else []
        apart = {*self.errbacks, *(node.group for node in self.errbacks)}
        self.steps = [node for node in among or graph.nodes if node not in apart]
        groups = {node.group for node in self.steps if node.count}
        tasks = [n for n in self.steps if n.count or not (n.group or n in groups)]
        self.gaps = list(gaps)
        if any(node.state == Status.UNKNOWN for node in tasks):
            self.gaps.append(
                "Some of the workflow's tasks were not found in the history or the queues. "
                "They may have been dismissed."
            )
        if graph.omits_steps and not (among and graph.names_all(among)):
            self.gaps.append(
                "Some unsent steps may be omitted, because their message is too large, "
                "is not JSON or was not kept."
            )
        ends = [node for node in tasks if node.next is None or (among and node is among[-1])]
        is_cut = any(node.state == Status.NOT_RUN for node in ends)
        early = [node for node in tasks if is_cut and node.ends_chain]
        #: steps that have ended early, but for which a chord keeps waiting
        self.blockers = [node for node in early if node.chord_body]
        stops = [*filter(_is_stop, tasks), *self.blockers]
        failed = [node for node in tasks if node.state in views.FAILED]
        self._stops = [*(node for node in failed if node.was_sent), *stops] or failed
        stops, failed = ([n for n in some if not n.is_canceled] for some in (stops, failed))
        self.state = VerdictState.SUCCEEDED if tasks else VerdictState.UNKNOWN
        for state, self.causes in (
            (VerdictState.FAILED, failed if any(node.was_sent for node in failed) else []),
            (VerdictState.CANCELED, [node for node in tasks if node.is_canceled]),
            (VerdictState.STOPPED, stops),
            (VerdictState.FAILED, failed),  # chord bodies whose failure no part explains
            (VerdictState.RUNNING, [node for node in tasks if node.state in views.ACTIVE]),
            (VerdictState.UNKNOWN, []),
            (VerdictState.ENDED_EARLY, early),
        ):
            if (
                self.causes
                or (state == VerdictState.RUNNING and graph.is_changing)
                or (state == VerdictState.UNKNOWN and self.gaps)
            ):
                self.state = state
                break

    @property
    def failures(self) -> list[TaskLine]:
        """The runs that have stopped the workflow, unless they were revoked on purpose."""
        lines = (n.line if n.state == Status.EXPECTED else _accident_of(n) for n in self._stops)
        return list(filter(None, lines))

    @property
    def failed_run(self) -> TaskLine | None:
        """The latest run that stopped the workflow by accident, or else a failed chord's body."""
        if self.state not in (VerdictState.FAILED, VerdictState.STOPPED):
            return None
        bodies = [node.line for node in self.steps if node.line and not node.was_sent]
        lines = list(filter(None, map(_accident_of, self.causes))) or bodies
        return max(lines, key=lambda e: (bool(e.sent_ms), e.ended_ms or 0), default=None)


def evident_failure(runs: Sequence[Trace]) -> Trace | None:
    """Return the `Verdict.failed_run` of finished runs, or None if only their graph can decide it.

    The dashboard and the health checks poll many workflows, and a graph costs several times as much
    as reading its runs. It is needed only if a retry, a rerun or an errback may follow a failure.
    """
    stopped = {each.line.task_id for each in runs if each.line.state in views.STOPPING}
    related = [t for t in runs if t.line.task_id in stopped or t.line.parent_id in stopped]
    if len(related) > len(stopped) or any(each.line.parent_id in stopped for each in related):
        return None
    failed = [t for t in related if t.line.state in views.FAILED and t.line.sent_ms]
    last_ms = max((each.line.ended_ms or 0 for each in failed), default=0)
    latest = [each for each in failed if each.line.ended_ms == last_ms]
    return latest[0] if len(latest) == 1 and latest[0].line.task != UNLOCK else None


def _is_stop(node: Node) -> bool:
    """A call that another has absorbed stops nothing, unless it is the root or has later steps."""
    is_merged = node.message.startswith(_MERGES) and node.parent and not node.next
    return node.state in views.STOPPING and node.state not in views.FAILED and not is_merged


def _accident_of(node: Node) -> TaskLine | None:
    """A chord waits forever for a part that ends early, and a revoked retry repairs nothing."""
    is_lost = node.state == "revoked" and node.message.startswith(ACCIDENTS)
    if node.state in views.FAILED or node.ends_chain or is_lost:
        return node.line
    earlier = node.traces[::-1] if node.is_retried else []
    return next((each.line for each in earlier if each.line.state in views.FAILED), None)
