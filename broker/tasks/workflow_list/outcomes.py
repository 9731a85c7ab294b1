"""Finds out where workflows have stopped, many per search and without reading their successes.

Here, a workflow is a root task with all of its descendants. Nothing is stored for this purpose: the
history keeps each failure together with its retry and the later runs of its ID.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import chain
from math import inf
from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.client.session.checks import chunked
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.status import Status
from broker.tasks.workflow import stage_views as views
from broker.tasks.workflow.graph import Graph, Node
from broker.tasks.workflow.history import (
    DETAILS_MAX,
    completed_ids,
    latest_ended,
    read_failure,
)
from broker.tasks.workflow.stage_views import VerdictState
from broker.tasks.workflow.traces import Trace, trace_of_row
from broker.tasks.workflow.verdict import Verdict, evident_failure
from broker.tasks.workflow.views import TaskLine
from broker.wire.task_ends import FAILED, FINAL_STATES, STOPPED
from broker.wire.tasks import ROOTS_MAX, EndedTask, TaskFilter

PAGE: Final = 250
STOPPED_MAX: Final = 2000
"""Number of a workflow's unsuccessful runs after which only its failures are still checked."""


class WorkflowOutcomes:
    """The workflows that have not run to their end, by root ID."""

    def __init__(self, client: Client, roots: Mapping[str, int], deadline: float) -> None:
        """Check each root from its Unix time in ms on, until a `time.monotonic` deadline."""
        self._client, self._deadline = client, deadline
        self.failed: dict[str, TaskLine] = {}  #: a step that still needs a retry
        self.canceled: set[str] = set()  #: stopped on purpose, as by a revocation
        self.unchecked: set[str] = set()  #: the time ran out
        for batch in chunked(sorted(roots, key=roots.__getitem__, reverse=True), ROOTS_MAX):
            self._check({id: roots[id] for id in batch})

    def _check(self, roots: dict[str, int]) -> None:
        others: dict[str, list[Trace]] = {}
        failing: dict[str, int] = {}  #: since the oldest failure
        counts: Counter[str] = Counter()
        for id, rows in self._search(TaskFilter(states=STOPPED), left := dict(roots)):
            runs = others.setdefault(id, [])
            for row in rows:
                if row.end.state in FAILED:  # the next search returns it again
                    failing[id] = min(row.ended_ms, failing.get(id, row.ended_ms))
                else:
                    runs.append(trace_of_row(row))
            counts[id] += len(rows)
            if counts[id] > STOPPED_MAX:
                failing[id] = left.pop(id)
        repeats: dict[str, list[Trace]] = {}
        judged: dict[str, int] = {}
        for id, rows in self._search(TaskFilter(states=FINAL_STATES, repeats=True), failing):
            repeats.setdefault(id, []).extend(map(trace_of_row, rows))
            # Older runs cannot repair a failure, so a long search can end at the first one.
            if len(repeats[id]) >= max(PAGE, 2 * judged.get(id, 0)):
                judged[id] = len(repeats[id])
                self._judge({id: others[id] + repeats[id]})
                if id in self.failed and self.failed[id].sent_ms:
                    del failing[id], others[id]
        self._judge(
            {
                id: runs + repeats.get(id, [])
                for id, runs in others.items()
                if id not in self.unchecked
            }
        )

    def _judge(self, workflows: dict[str, list[Trace]]) -> None:
        """Record the verdicts of workflows, and revise those whose causes have been completed."""
        completed: set[str] = set()
        ids = (id for runs in workflows.values() for run in runs for id in run.ids)
        # Without its successes, a workflow may seem to have ended before its cancellation.
        canceled = dict.fromkeys(canceled_among(self._client, ids), 0)
        while workflows:
            causes = {
                id: self._record(id, runs, completed, canceled) for id, runs in workflows.items()
            }
            steps, seen = chain(*causes.values()), chain(*workflows.values())
            completed |= (more := completed_ids(self._client, steps, seen) - completed)
            workflows = {
                id: workflows[id]
                for id, nodes in causes.items()
                if any(node.line and node.line.task_id in more for node in nodes)
            }

    def _record(
        self, id: str, runs: list[Trace], completed: set[str], canceled: dict[str, int]
    ) -> list[Node]:
        self.failed.pop(id, None)
        self.canceled.discard(id)
        if time.monotonic() >= self._deadline:
            self.unchecked.add(id)
            return []
        run = evident_failure(runs)
        if run and run.line.task_id not in completed and run.ids.isdisjoint(canceled):
            self.failed[id] = run.line
            return [Node(run.line.task_id, line=run.line, traces=[run])]
        # Only the message of a failed task shows whether its failed child is an errback.
        failed = {t.line.task_id: at for at, t in enumerate(runs) if t.line.state in views.FAILED}
        senders = {runs[at].line.parent_id for at in failed.values() if runs[at].line.group_id}
        for at in [failed[each] for each in senders & failed.keys()][:DETAILS_MAX]:
            if runs[at].is_kept and (failure := read_failure(self._client, runs[at].line)):
                runs[at] = runs[at]._replace(links=failure.embed)
        with closing(Graph(runs, {}, completed=completed)) as graph:
            graph.cancel(canceled)
            verdict = Verdict(graph)
            if line := verdict.failed_run:
                self.failed[id] = line
            elif _is_canceled(verdict, id):
                self.canceled.add(id)
            return latest_ended(verdict.causes)

    def _search(
        self, wanted: TaskFilter, roots: Mapping[str, int]
    ) -> Iterator[tuple[str, list[EndedTask]]]:
        """Yield the rows of each page by root. The caller may remove roots."""
        after: tuple[int, ...] | None = ()
        while roots and after is not None:
            if time.monotonic() >= self._deadline:
                self.unchecked.update(roots)
                return
            wanted = replace(wanted, root_ids=tuple(roots), since_ms=max(0, min(roots.values())))
            page = self._client.tasks._search_page(wanted, after, PAGE)
            after = page.next
            found: dict[str, list[EndedTask]] = defaultdict(list)
            for row in page.rows:
                if row.ended_ms >= roots.get(id := row.end.root_id or row.end.task_id, inf):
                    found[id].append(row)
            yield from found.items()


def _is_canceled(verdict: Verdict, id: str) -> bool:
    """A job has finished if its last step raises an expected error, but not if it was merged."""
    if verdict.state == VerdictState.CANCELED:
        return True
    if verdict.state == VerdictState.STOPPED:
        return any(node.state != Status.EXPECTED or node.next for node in verdict.causes)
    return any(node.id == id and node.state == Status.MERGED for node in verdict.steps)
