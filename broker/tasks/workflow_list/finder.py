"""Finds the oldest open workflows within the time budget of a single request.

    result store   chords of RaftMQ's result backend that have a finished part
    queues         chords, groups and chains that have a message

The cluster keeps no record of workflows, so these sources only suggest candidates. Each candidate
is then checked with the same code that builds its timeline.
"""

import heapq
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from broker.client import Client
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.chord_keys import CHORD_KEY
from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.groups import GroupCollector
from broker.tasks.workflow.history import HistoryReader, SearchBudget
from broker.tasks.workflow.steps import Layout
from broker.tasks.workflow.summaries import state_text
from broker.tasks.workflow.traces import current_traces
from broker.tasks.workflow.views import GROUP, GroupStory
from broker.tasks.workflow_list import views as kinds
from broker.tasks.workflow_list.identity import SAMPLE_MAX, identify
from broker.tasks.workflow_list.queue_scan import QueueScan
from broker.tasks.workflow_list.views import OpenWorkflows, Workflow
from broker.wire.queues import MessageView
from broker.wire.results import FoundChords, ListChords
from broker.wire.tasks import TaskFilter, matches_task_name

RUNS_MAX: Final = 1000
"""Maximum number of finished runs read for each workflow."""
PAGES_MAX: Final = 400
"""Maximum number of further pages of chords read, once the first page of a shard is used up."""
_EVERY_PART: Final = 1 << 30


class _Candidate(NamedTuple):
    sent_ms: int  #: when one of its tasks was sent; 0 if unknown
    id: str
    is_chain: bool = False


class WorkflowFinder:
    """Builds one list of open workflows."""

    def __init__(self, client: Client) -> None:
        self._client, self._limits = client, SearchBudget()
        self._past = HistoryReader(client, self._limits)
        self._scan = QueueScan(client, self._limits)
        self._groups: dict[str, Workflow | None] = {}  #: None if the group is not open
        self._pages_left = PAGES_MAX
        self._now_ms = int(time.time() * 1000)

    def find(self, limit: int, name: str, since_ms: int) -> OpenWorkflows:
        """Return up to `limit` workflows, preferring those whose tasks were sent earliest."""
        found: dict[str, Workflow] = {}
        checked: set[str] = set()
        has_more = False
        for candidate in heapq.merge(self._queued(), *self._stored()):
            if candidate.id in checked or 0 < candidate.sent_ms < since_ms:
                continue
            if has_more := len(found) >= limit or self._is_out_of_time():
                break
            checked.add(candidate.id)
            if candidate.is_chain:
                # An open group represents its chains. A finished one does not, although Celery may
                # give the steps of a chord's body the group ID of the chord's header.
                message, group_ids = self._scan.chains[candidate.id]
                is_part = any(self._group(id) for id in group_ids)
                workflow = None if is_part else self._chain(message)
            else:
                workflow = self._group(candidate.id)
            workflow = workflow and self._identified(workflow, candidate)
            if workflow is None or (workflow.started_ms or 0) < since_ms:
                continue
            if not name or matches_task_name(workflow.name, name):
                # Of several open stages, as in nested chords, the largest represents the workflow.
                other = found.get(workflow.workflow_id, workflow)
                found[workflow.workflow_id] = max(other, workflow, key=lambda each: each.size)
        return OpenWorkflows(
            workflows=sorted(found.values(), key=lambda each: each.started_ms or 0),
            has_more=has_more,
            now_ms=self._now_ms,
            gaps=self._limits.gaps,
        )

    def _identified(self, stage: Workflow, candidate: _Candidate) -> Workflow | None:
        """Add the description of a stage's whole workflow, or return None if that is canceled."""
        if candidate.is_chain:
            messages = [self._scan.chains[stage.id].message]
        else:
            messages = [e for e in self._scan.groups.get(stage.id, ()) if e.task != views.UNLOCK]
        known = list(map(self._scan.trace, messages[:SAMPLE_MAX]))
        known = known or self._past.runs(TaskFilter(leads_to=stage.id), 1).traces
        shared_ids = set.intersection(*(each.ids for each in known)) if known else {stage.id}
        if canceled_among(self._client, shared_ids):
            return None
        if not known:
            return stage
        found = identify(self._past, known)
        return replace(
            stage,
            workflow_id=found.id,
            name=found.name,
            key=found.key,
            identifiers=found.identifiers,
            started_ms=min(filter(None, (stage.started_ms, found.started_ms)), default=None),
        )

    def _is_out_of_time(self) -> bool:
        if is_exhausted := self._limits.is_exhausted():
            self._limits.note_gap("The search timed out before checking every workflow.")
        return is_exhausted

    # --- candidates -----------------------------------------------------------------------

    def _queued(self) -> list[_Candidate]:
        groups, chains = self._scan.groups.items(), self._scan.chains.items()
        return sorted(
            [_Candidate(min(each.published_ms for each in some), id) for id, some in groups]
            + [_Candidate(step.message.published_ms, id, is_chain=True) for id, step in chains]
        )

    def _stored(self) -> list[Iterator[_Candidate]]:
        """Return the chords of each shard, oldest first. Later pages are read only on demand."""
        first = self._page(1, 0)
        pages = [first, *(self._page(shard, 0) for shard in range(2, first.shards + 1))]
        return [self._chords_of(shard, page) for shard, page in enumerate(pages, 1)]

    def _page(self, shard: int, start: int) -> FoundChords:
        value = self._client.call(lambda seq: ListChords(seq, shard, start), None)
        return msgspec.convert(value, FoundChords)

    def _chords_of(self, shard: int, page: FoundChords) -> Iterator[_Candidate]:
        while True:
            for key in page.keys:
                if key.startswith(CHORD_KEY):
                    id = key.removeprefix(CHORD_KEY)
                    runs = self._past.runs(TaskFilter(leads_to=id), 1).traces
                    yield _Candidate(max((each.line.sent_ms or 0 for each in runs), default=0), id)
            if page.next is None:
                return
            if not self._pages_left or self._limits.is_exhausted():
                break
            self._pages_left -= 1
            page = self._page(shard, page.next)
        self._limits.note_gap("Only the oldest chords in the result backend were searched.")

    # --- checking -------------------------------------------------------------------------

    def _group(self, id: str) -> Workflow | None:
        if id not in self._groups:
            self._groups[id] = self._read_group(id)
        return self._groups[id]

    def _read_group(self, id: str) -> Workflow | None:
        self._scan.selected = self._scan.groups.get(id, ())
        collector = GroupCollector(self._client, self._past, self._scan, self._limits, id, RUNS_MAX)
        group = collector.collect([], _EVERY_PART, self._now_ms)
        if group is None or not _is_open(group, collector.is_chord_open):
            return None
        parts, states = group.parts.tasks, group.parts.states
        is_chord = group.body is not None or group.counted is not None
        state = next((each.state for each in parts), Status.UNKNOWN)
        return Workflow(
            id=id,
            kind=kinds.CHORD if is_chord else kinds.GROUP,
            name="" if group.body is None or group.body.task == GROUP else group.body.task,
            workflow_id=id,
            started_ms=min((each.sent_ms for each in parts if each.sent_ms), default=None),
            finished=group.ended,
            failed=sum(states.get(each, 0) for each in views.UNSUCCESSFUL),
            size=group.size,
            is_exact=group.is_size_exact and collector.is_ended_exact,
            is_failed_exact=collector.is_failed_exact,
            state=Status.UNKNOWN if state in (Status.SUCCEEDED, Status.MERGED) else state,
            waits_for=collector.outstanding,
        )

    def _chain(self, message: MessageView) -> Workflow | None:
        trace = self._scan.trace(message)
        line, layout = trace.line, Layout(trace.links)
        if line.state not in views.IN_PROGRESS or not layout.stages:
            return None
        # Every earlier step names the chain's last task as one of its followers.
        earlier = self._past.runs(TaskFilter(leads_to=trace.followers[-1].task_id), RUNS_MAX)
        runs = [each.line for each in current_traces(earlier.traces).values()]
        done = {
            each.group_id or each.task_id  # a group is one step
            for each in runs
            if each.state == Status.SUCCEEDED and each.task_id != line.task_id
        }
        return Workflow(
            id=line.task_id,
            kind=kinds.CHAIN,
            name="",
            started_ms=min(each.sent_ms or message.published_ms for each in (line, *runs)),
            finished=len(done),
            failed=0,
            size=len(done) + 1 + len(layout.stages),
            is_exact=layout.is_complete
            and (
                not line.parent_id
                or (earlier.is_complete and bool(runs) and not any(e.group_id for e in runs))
            ),
            state=line.state,
            waits_for=f"{line.task} {state_text(line, self._scan.stall_reason, self._now_ms)}.",
        )


def _is_open(group: GroupStory, is_chord_open: bool) -> bool:
    if group.body is not None and group.body.state != Status.NOT_SENT:
        return False
    if group.counted is not None:
        return is_chord_open
    return any(state in group.parts.states for state in (*views.IN_PROGRESS, *views.RETRYING))
