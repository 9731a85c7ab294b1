"""Collects the runs and messages of the task or group with an ID, and of those that lead to it.

Nearly all of them name that ID, so one search of the queues and one of the history find them. The
others are found through these: a step whose record omits the ID, the members of a group that is a
chord's body, and an operator's retry. The graph decides which of the tasks are steps.

The queues are read before the history, so a task that finishes in between is found. They are not
read atomically, however, so a step that is sent meanwhile can be missed. Its sender has then
finished too, which is why a reading is only *stable* once a further round finds no new run.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.client.session.checks import chunked
from broker.system.clock import now_ms
from broker.tasks.model.links import FOLLOWERS
from broker.tasks.model.progress import is_republished
from broker.tasks.model.status import SLACK_MS, Status
from broker.tasks.repair.kept import note_id
from broker.tasks.repair.retry import read_retry_notes
from broker.tasks.repair.retry_message import retry_id
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow.graph import Graph, members_group_id
from broker.tasks.workflow.history import (
    COMPLETIONS_PER_REQUEST,
    DETAILS_MAX,
    HistoryReader,
    SearchBudget,
    read_failure,
    read_graph,
)
from broker.tasks.workflow.own_progress import ReadResult, read_outcome
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.reused_ids import without_earlier_uses
from broker.tasks.workflow.stage_views import STOPPING
from broker.tasks.workflow.step_batch import BatchPart, MessageTracer, Traced, later_ids
from broker.tasks.workflow.traces import Trace, age_key, is_replaced, trace_of_message
from broker.tasks.workflow.views import UNLOCK, TaskLine
from broker.wire.queues import MessageView
from broker.wire.task_ends import sanitize_name
from broker.wire.tasks import ROOTS_MAX, HistorySize, TaskFilter

BUDGET_S: Final = 30.0
"""Time after which no further search starts."""
RUNS_MAX: Final = 250_000
"""Maximum number of runs that one search reads."""
SEARCHED_MAX: Final = 20
"""Maximum number of IDs, and of parents, that are searched for one by one in the history."""
RECENT_MS: Final = 3_600_000
"""The period that is searched first. For a newer workflow, the rest of the history is skipped."""


class StepReader:
    """Reads the steps of one workflow, in as many rounds as the caller needs."""

    def __init__(
        self, client: Client, id: str, read_result: ReadResult | None, size: HistorySize
    ) -> None:
        self._client, self._full_id, self.id = client, id, sanitize_name(id)
        self._read_result = read_result
        self._limits = SearchBudget(BUDGET_S)
        self._past = HistoryReader(client, self._limits, size)
        self._missed = SearchBudget(BUDGET_S)
        self._now = QueueReader(client, self._missed)
        self._tracer = MessageTracer(client, self._now)
        self._part: BatchPart | None = None  #: what this round need not request for the ID
        self._runs: dict[object, Trace] = {}
        self._messages: Traced = {}
        self._ids = {self.id: None}  #: the tasks with these IDs, or that lead to them, are read
        self._headers: set[str] = set()  #: their members are steps, even if they are unreadable
        self._searched: dict[TaskFilter, int] = {}  #: with the time of the newest run found
        self._retried: dict[str, int] = {}  #: root ID -> time of its first retried failure
        self._checked: set[object] = set()  #: parents, and failed runs
        self._parents_left, self._details_left = SEARCHED_MAX, DETAILS_MAX
        self._has_lost_parent = False
        self._recent_ms = now_ms() - RECENT_MS
        self._older: set[TaskFilter] = set()  #: also searched before that time
        self._has_recent_start = False  #: a first step is queued, and has never been republished
        self._asked: set[object] = set()  #: in this round
        self._is_new = False
        self.is_stable = False
        self.is_polled = False  #: a `celery.chord_unlock` may yet send a step

    @property
    def queue_gaps(self) -> list[str]:
        """Why the last round may have missed messages."""
        return self._missed.gaps

    @property
    def traces(self) -> list[Trace]:
        """The runs and messages. A message that has ended since stays, because it has the links."""
        seen = {_attempt(each.line): each.evidence.at_ms for each in self._messages.values()}
        runs = self._runs.values()
        earlier = (t for t in runs if t.evidence.at_ms < seen.get(_attempt(t.line), 1 << 62))
        # The trace of a removed message has no details, but its record does.
        removed = {each.line.task_id for each in runs if each.line.state == Status.REVOKED}
        messages = self._messages.values()
        found = [*earlier, *(t for t in messages if t.line.task or t.line.task_id not in removed)]
        return without_earlier_uses(self.id, found)

    @property
    def since_ms(self) -> int:
        """The time from which a batch must have the runs."""
        return max(0, self._recent_ms - SLACK_MS)

    def read_round(self, part: BatchPart | None, *, is_thorough: bool) -> None:
        """Read the messages again, and the runs that have finished since the last round.

        Args:
            part: From a batch that was read after the last round.
            is_thorough: Also read the messages whose later steps the nodes cannot index.
        """
        self._messages.clear()
        self._asked.clear()
        was_polled, self._is_new, self.is_polled = self.is_polled, False, False
        self._missed.gaps.clear()
        self._part = part if len(self._ids) == 1 and not is_thorough else None
        self._tracer.around, asked = StatusContext(self._client), -1
        while asked < len(self._asked):
            asked = len(self._asked)
            self._read_own()
            self._read_leading(is_thorough)
            self._follow_links()
            if asked == len(self._asked):
                self._read_older()
        self.is_stable = not self._is_new and was_polled <= self.is_polled

    @property
    def link_ids(self) -> frozenset[str]:
        """The IDs of which each step has one, or leads to one."""
        return frozenset(self._ids)

    def build_graph(self) -> Graph:
        traces, is_changing = self.traces, self.is_polled or not self.is_stable
        sizes = self._past.chord_sizes(traces) if self.queue_gaps else {}
        canceled = self._part.canceled if self._part else None
        return read_graph(self._client, traces, sizes, is_changing=is_changing, canceled=canceled)

    def history_gaps(self, steps: Iterable[TaskLine]) -> list[str]:
        """Return why runs may have been missed, given the steps that were found."""
        first_ms = min(filter(None, (each.sent_ms for each in steps)), default=0)
        self._past.note_deleted_runs(0 if self._has_lost_parent else max(0, first_ms - SLACK_MS))
        return self._limits.gaps

    def _unasked[T](self, kind: str, items: Iterable[T]) -> list[T]:
        found = [each for each in items if (kind, each) not in self._asked]
        self._asked.update((kind, each) for each in found)
        return found

    def _read_own(self) -> None:
        ids = self._unasked("own", self._ids)
        if self._part and self.id in ids:
            ids.remove(self.id)
            self._messages |= self._part.own
        self._messages |= self._tracer.find(self._full_id if id == self.id else id for id in ids)
        self._search(TaskFilter(task_id=id) for id in islice(self._ids, SEARCHED_MAX))

    def _read_leading(self, is_thorough: bool) -> None:
        ids = self._unasked("leading", () if self._is_lone_task() else self._ids)
        if self._part and self.id in ids:
            ids.remove(self.id)
            for message, trace in self._part.linked:
                self._add_linked(message, trace)
        elif is_thorough and self.id in ids:
            ids.remove(self.id)
            for message in self._now.leading_to(self.id):
                self._add_linked(message)
        for message in self._now.linked(ids) if ids else ():
            self._add_linked(message)
        self._search(TaskFilter(leads_to=id) for id in islice(self._ids, SEARCHED_MAX))
        if len(self._ids) > SEARCHED_MAX:
            since_ms = min(self._retried.values(), default=0)
            roots = chunked(self._retried, ROOTS_MAX)
            self._search(TaskFilter(root_ids=tuple(some), since_ms=since_ms) for some in roots)

    def _is_lone_task(self) -> bool:
        """Return whether nothing leads to a sent task, whose many children need not be read."""
        traces = [*self._runs.values(), *self._messages.values()]
        is_own = all(
            line.task_id == self.id and line.sent_ms and not is_replaced(line.state, line.message)
            for line in (each.line for each in traces)
        )
        return bool(traces) and is_own and len(self._ids) == 1

    def _add_linked(self, message: MessageView, trace: Trace | None = None) -> None:
        """Add a message unless it only has a wanted ID as its parent, root or argument."""
        if message.task == UNLOCK:
            is_live = (
                trace or trace_of_message(message, self._tracer.around)
            ).line.state not in STOPPING
            self.is_polled |= is_live and self.id in self._now.with_full_body(message).body
            return
        trace, ids = trace or self._tracer.trace(message), self._ids.keys()
        is_named = trace.line.group_id in self._headers or not ids.isdisjoint(trace.ids)
        if is_named or not ids.isdisjoint(later_ids(trace)):
            self._messages[message.queue, message.id] = trace
            is_first = not (trace.line.parent_id or trace.line.retries or is_republished(message))
            self._has_recent_start |= is_first and trace.line.task_id != self.id
        elif trace.links is None and FOLLOWERS not in message.properties:
            self._missed.note_gap("Some messages were not searched, because they are not JSON.")

    def _search(self, filters: Iterable[TaskFilter]) -> None:
        for wanted in self._unasked("runs", filters):
            self._is_new |= wanted not in self._searched
            newest_ms = self._searched.setdefault(wanted, wanted.since_ms or self._recent_ms)
            if self._part and self.id in (wanted.task_id, wanted.leads_to):
                for run in (runs := self._part.runs):
                    self._add_run(run)
            else:
                runs = self._read_runs(replace(wanted, since_ms=max(0, newest_ms - SLACK_MS)))
            self._searched[wanted] = max([newest_ms, *(run.evidence.at_ms for run in runs)])

    def _read_older(self) -> None:
        """Search the rest of the history, unless the workflow has evidently started since."""
        traces = (*self._runs.values(), *self._messages.values())
        first = min(traces, key=age_key, default=None)
        is_old = first is None or first.line.retries or age_key(first)[0] < self._recent_ms
        # The other members of a group can be much older than one that has been redriven.
        is_unsure = first is not None and _may_be_member(first) and not self._has_recent_start
        for wanted in self._searched.keys() - self._older:
            if not wanted.since_ms and (is_old or (wanted.leads_to and is_unsure)):
                self._older.add(wanted)
                self._asked.add(("older", wanted))
                self._read_runs(replace(wanted, until_ms=self._recent_ms))

    def _read_runs(self, wanted: TaskFilter) -> list[Trace]:
        runs, is_complete = self._past.runs(wanted, RUNS_MAX, seconds=BUDGET_S)
        if runs and not is_complete:
            self._limits.note_gap("Only the workflow's latest runs were read.")
        for run in runs:
            self._add_run(run)
        return runs

    def _add_run(self, run: Trace) -> None:
        key = *_attempt(run.line), run.line.state, run.line.ended_ms, run.line.sent_ms
        if key not in self._runs:
            self._runs[key], self._is_new = self._with_merged_outcome(run), True

    def _with_merged_outcome(self, run: Trace) -> Trace:
        """The record of a merged call does not show whether the other call has succeeded."""
        if run.line.state != Status.MERGED or self._limits.is_exhausted():
            return run
        stored = read_outcome(self._client, run.line.task_id, self._read_result)
        if stored is None or stored.state not in STOPPING:
            return run
        return run._replace(line=replace(run.line, state=stored.state, error=stored.error))

    # --- steps that do not name the ID ----------------------------------------------------

    def _follow_links(self) -> None:
        traces = [*self._runs.values(), *self._messages.values()]
        seen = {each.line.task_id for each in traces}
        stopped = {each.line.task_id for each in traces if each.line.state in STOPPING}
        self._follow_retries(traces)
        self._want(_unnamed_heirs(traces))
        for trace in traces:
            line, followers = trace.line, trace.followers
            self._headers.update(f.header_id for f in followers if f.header_id)
            self._want(map(members_group_id, followers))
            if line.parent_id in stopped and line.task_id in self._ids:
                self._want(f.task_id for f in followers[-1:])  # a retry has left its chord
            if line.parent_id and line.parent_id not in seen:
                self._follow_parent(trace)

    def _want(self, ids: Iterable[str]) -> None:
        for id in ids:
            if id and id not in self._ids:
                self._ids[id] = None
                self._asked.add(("wanted", id))

    def _follow_parent(self, child: Trace) -> None:
        """Read a task's parent, which is either an earlier step or the sender of the workflow."""
        id = child.line.parent_id
        if id in self._checked or not self._parents_left:
            return
        self._checked.add(id)
        self._parents_left -= 1
        found = [trace for _, trace in self._tracer.find([self._full_id if id == self.id else id])]
        found = found or self._past.runs(TaskFilter(task_id=id), 1).traces
        self._has_lost_parent |= not found
        for parent in found:
            is_retry = parent.line.state in STOPPING and parent.line.task == child.line.task
            if is_retry or parent.precedes(child):
                if parent.line.ended_ms:
                    self._add_run(parent)
                self._want((id, *(f.task_id for f in parent.followers[-1:])))

    def _follow_retries(self, traces: list[Trace]) -> None:
        """Read the retries of the failed steps, and the links of the first few of those."""
        for key, run in self._runs.items():
            if run.is_kept and run.followers and self._details_left and key not in self._checked:
                self._checked.add(key)
                self._details_left -= 1
                if failure := read_failure(self._client, run.line):
                    self._runs[key] = run._replace(links=failure.embed)
        failed = {
            retry_id(line) if line.ended_ms else note_id(line.task_id): line
            for line in (each.line for each in traces)
            if line.state in STOPPING and line.sent_ms
        }
        for some in chunked(self._unasked("note", failed), COMPLETIONS_PER_REQUEST):
            for key, note in zip(some, read_retry_notes(self._client, some), strict=True):
                if note is not None:
                    line = failed[key]
                    at_ms = min(line.sent_ms or 0, self._retried.get(line.root_id, 1 << 62))
                    self._retried[line.root_id] = at_ms
                    self._want([note.task_id])


def _unnamed_heirs(traces: list[Trace]) -> list[str]:
    """Return the IDs of the replaced members whose replacements do not name their group."""
    replaced = [each.line for each in traces if is_replaced(each.line.state, each.line.message)]
    groups = {line.task_id: line.group_id for line in replaced if line.group_id}
    for trace in traces if groups else ():
        if trace.line.state not in (Status.IGNORED, Status.RETRYING):  # of the member itself
            for id in (ids := trace.ids):
                if groups.get(id) in ids:
                    del groups[id]
    return list(groups)


def _may_be_member(trace: Trace) -> bool:
    """Return whether a task or its chain is in a group, or whether it is a chord's body."""
    return bool(trace.line.group_id) or any(each.group_index >= 0 for each in trace.followers)


def _attempt(line: TaskLine) -> tuple[str, str, int]:
    return line.task_id, line.task, line.retries
