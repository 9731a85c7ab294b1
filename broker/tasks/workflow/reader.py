"""Collects the runs and messages of a whole workflow, starting from any of its IDs.

Most workflows are one search by root ID. Celery makes two exceptions: each member of a group that
is sent from outside a task is its own root, and a failed chord's body is the root of its errbacks.

The history is read before and after the queues, so a task that finishes in between is found.
"""

from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.tasks.model.headers import string_in
from broker.tasks.model.status import Status
from broker.tasks.repair.retry_message import retry_id
from broker.tasks.workflow import views
from broker.tasks.workflow.bodies import mentions
from broker.tasks.workflow.builder import SLACK_MS, TimelineBuilder
from broker.tasks.workflow.graph import Graph
from broker.tasks.workflow.history import (
    DETAILS_MAX,
    HistoryReader,
    SearchBudget,
    read_failure,
    read_graph,
)
from broker.tasks.workflow.layout import lay_out
from broker.tasks.workflow.queues import QueueReader, Searches
from broker.tasks.workflow.stage_views import STOPPING, WorkflowStages
from broker.tasks.workflow.traces import Trace
from broker.tasks.workflow.views import UNLOCK
from broker.wire.queues import MessageView
from broker.wire.task_ends import (
    FOLLOWERS_MAX,
    RETRIABLE,
    is_derived_id,
    is_failed_body,
    sanitize_name,
)
from broker.wire.tasks import TaskFilter

RUNS_MAX: Final = 50_000
FAILURES_MAX: Final = 5000
"""Maximum number of failures and their retries that are read beyond `RUNS_MAX`."""
ROOTS_MAX: Final = 50
"""With more roots, only those of failed tasks and of the steps after the group are searched."""
QUEUED_ROOTS_MAX: Final = 250
"""The same for the queues, which are faster to search, so other roots fill up this number."""
SEARCH_S: Final = 5.0
LARGE_MAX: Final = 20
"""Maximum number of task names for which one message is read in full."""
_UNSTARTED: Final = (Status.QUEUED, Status.SCHEDULED)


class WorkflowReader:
    """Reads one workflow within the time budget of a request."""

    def __init__(
        self,
        client: Client,
        id: str,
        limits: SearchBudget | None = None,
        failures_max: int = FAILURES_MAX,
        searches: Searches | None = None,
    ) -> None:
        self._client, self._id, self._limits = client, id, limits or SearchBudget()
        self._failures_max = failures_max
        self._past = HistoryReader(client, self._limits)
        self._now = QueueReader(client, self._limits, searches)
        self._traces: dict[object, Trace] = {}
        self._ids: set[str] = set()
        self._roots: dict[str, None] = {}
        self._groups: dict[str, None] = {}  #: groups of roots, or a step that they lead to
        self._awaited: dict[str, None] = {}  #: steps that may have been sent
        self._bodies: dict[str, None] = {}  #: the record of their failure may have no root ID
        self._large: set[str] = set()  #: task names for which a whole message has been read
        self._needed: dict[TaskFilter, None] = {}
        self._searched: dict[TaskFilter, None] = {}

    def read_runs(self) -> Graph:
        """Like `read`, but return the graph, and search the queues only for retries."""
        self._add(self._now.find(self._read_finished()))
        return read_graph(self._client, list(self._traces.values()), {})

    def read(self) -> WorkflowStages:
        """Return the workflow's stages, or raise `NotFound` if the ID is unknown."""
        retries = self._read_finished()
        newest_ms = max((each.line.ended_ms or 0 for each in self._traces.values()), default=0)
        self._read_queues(retries)
        count = len(self._traces)
        for wanted in self._searched:
            self._search(replace(wanted, since_ms=newest_ms))
        is_changing = len(self._traces) > count
        self._read_history()
        self._past.note_deleted_runs(self._start_ms())
        traces = list(self._traces.values())
        sizes = self._past.chord_sizes(traces)
        with closing(read_graph(self._client, traces, sizes, is_changing=is_changing)) as graph:
            found = lay_out(graph, sanitize_name(self._id), self._limits.gaps)
        if len(self._started_roots()) > ROOTS_MAX and self._groups:
            note = "Tasks that the first group's members sent with `delay` may not be included"
            note += ", unless they have failed."
            return replace(found, gaps=[*found.gaps, note])
        return found

    def _add(self, traces: Iterable[Trace]) -> None:
        for trace in traces:
            line, followers = trace.line, trace.followers
            key = line.task_id, line.task, line.state, line.ended_ms, line.sent_ms, line.retries
            if self._traces.setdefault(key, trace) is not trace:
                continue
            self._ids.add(line.task_id)
            self._roots[line.root_id] = None
            if is_failed_body(line.sent_ms, line.error):
                self._needed[TaskFilter(root_id=line.task_id)] = None
                if not self._groups and line.root_id == line.task_id:
                    self._add(self._past.runs(TaskFilter(leads_to=line.task_id), 1).traces)
            elif not line.parent_id:
                ids = [line.group_id, *(f.group_id for f in followers if f.group_index >= 0)]
                if len(followers) == FOLLOWERS_MAX:  # the step that names the group may be omitted
                    ids.append(followers[-1].task_id)
                if outermost := next(filter(None, reversed(ids)), ""):
                    self._groups[outermost] = None
            elif len(self._roots) > 1 and not self._is_in_first_group(trace):
                self._needed[TaskFilter(root_id=line.root_id)] = None
            for at, each in enumerate(followers):
                if each.header_id and each.group_index < 0:
                    self._bodies[each.task_id] = None
                if each.header_id or (not at and line.state == Status.SUCCEEDED):
                    self._awaited[each.task_id] = None

    def _is_in_first_group(self, trace: Trace) -> bool:
        if not trace.followers:
            return trace.line.group_id in self._groups or is_derived_id(trace.line.task_id)
        return trace.followers[-1].task_id in self._groups or any(
            f.header_id in self._groups or (f.group_index >= 0 and f.group_id in self._groups)
            for f in trace.followers
        )

    def _started_roots(self) -> list[str]:
        """Return the roots. If there are many, omit those that are still waiting for a worker."""
        if len(self._roots) <= ROOTS_MAX:
            return list(self._roots)
        lines = (each.line for each in self._traces.values())
        started = (e for e in lines if e.state not in _UNSTARTED or e.parent_id or e.retries)
        return list(dict.fromkeys(line.root_id for line in started))

    def _start_ms(self) -> int:
        """Return a time before the workflow was sent, or 0 if its start was not found."""
        times = [each.line.sent_ms for each in self._traces.values() if not each.line.parent_id]
        return max(0, min(filter(None, times), default=0) - SLACK_MS)

    # --- the history ----------------------------------------------------------------------

    def _read_history(self) -> None:
        while filters := self._next_filters():
            for wanted in filters:
                self._searched[wanted] = None
                self._search(wanted)

    def _next_filters(self) -> list[TaskFilter]:
        filters = [TaskFilter(leads_to=id) for id in self._groups] + list(self._needed)
        if not self._groups:
            # With a polling backend, the root of a chord's body is the task that polled for it.
            lines = [each.line for each in self._traces.values()]
            polls = {line.task_id for line in lines if line.task == UNLOCK and not line.parent_id}
            body = next((line for line in lines if line.parent_id in polls), None)
            filters += [TaskFilter(leads_to=body.group_id or body.task_id)] if body else []
        roots = self._started_roots()
        if len(roots) > ROOTS_MAX:
            filters.append(TaskFilter(states=RETRIABLE, since_ms=self._start_ms()))
            failed = (t.line.root_id for t in self._traces.values() if t.line.state in STOPPING)
            if len(roots := list(failed)) > ROOTS_MAX:
                filters.append(TaskFilter(reruns=True, since_ms=self._start_ms()))
        filters += [TaskFilter(root_id=id) for id in roots[:ROOTS_MAX]]
        if any(each.line.state in STOPPING for each in self._traces.values()):
            filters += [TaskFilter(root_id=id) for id in islice(self._bodies, ROOTS_MAX)]
        if all(each in self._searched for each in filters):
            # A search by root ID also finds the task that has this ID.
            filters = [TaskFilter(root_id=id) for id in self._missing()[:ROOTS_MAX]]
        return [each for each in dict.fromkeys(filters) if each not in self._searched]

    def _missing(self) -> list[str]:
        return [id for id in self._awaited if id not in self._ids]

    def _search(self, wanted: TaskFilter) -> None:
        if self._limits.is_exhausted():
            self._limits.note_gap("The search timed out before covering the whole history.")
            return
        most = max(RUNS_MAX - len(self._traces), RUNS_MAX // 100)
        runs, is_complete = self._past.runs(wanted, most, seconds=SEARCH_S)
        if runs and not is_complete and not wanted.since_ms:
            self._limits.note_gap("Only the workflow's latest runs and its failures were read.")
            earlier = replace(wanted, until_ms=(runs[-1].line.ended_ms or 0) + 1)
            runs += self._past.runs(replace(earlier, states=RETRIABLE), self._failures_max).traces
            runs += self._past.runs(replace(earlier, reruns=True), self._failures_max).traces
            if wanted.root_id:
                runs += self._past.runs(TaskFilter(task_id=wanted.root_id), 1).traces
        is_own = wanted.root_id or wanted.leads_to
        self._add(each for each in runs if is_own or each.line.root_id in self._roots)

    def _read_finished(self) -> list[str]:
        """Read the runs, and the links of some failed ones. Return the IDs of their retries."""
        self._add(TimelineBuilder(self._client, self._id, 1, self._past).find_related())
        self._read_history()
        failed = [
            key for key, t in self._traces.items() if t.line.state in STOPPING and t.line.ended_ms
        ]
        named = {self._traces[key].line.task: key for key in failed}
        retries = []
        for key in islice(dict.fromkeys([*named.values(), *failed]), DETAILS_MAX):
            trace = self._traces[key]
            if trace.is_kept and (failure := read_failure(self._client, trace.line)):
                self._traces[key] = trace._replace(links=failure.embed)
            if trace.line.state != Status.REVOKED:
                retries.append(retry_id(trace.line))
            if self._limits.is_exhausted():
                break
        return retries

    # --- the queues and the result store --------------------------------------------------

    def _read_queues(self, retries: list[str]) -> None:
        lines = [each.line for each in self._traces.values()]
        parents = [
            id for line in lines for id in (line.root_id, line.parent_id) if id not in self._ids
        ]
        resent = [
            line.task_id
            for line in lines
            if line.state in (*views.RETRYING, Status.IGNORED) or line.state in STOPPING
        ]
        ids = dict.fromkeys(filter(None, (*parents, *retries, *self._missing(), *resent)))
        self._add(self._now.find(list(ids)))
        roots = self._started_roots()
        if len(roots) > ROOTS_MAX and self._groups:  # `read` notes what this can miss
            failed = [line.root_id for line in lines if line.state in STOPPING]
            roots = [*(each.root_id for each in self._needed), *failed, *roots][:QUEUED_ROOTS_MAX]
        for message in self._now.linked([*self._groups, *roots]):
            self._add_message(message)

    def _add_message(self, message: MessageView) -> None:
        is_own = string_in(message.headers, "root_id") in self._roots
        is_own |= string_in(message.headers, "group") in self._groups
        if not is_own and not any(mentions(message, id) for id in self._groups):
            return
        is_first = message.task not in self._large and len(self._large) < LARGE_MAX
        self._large.add(message.task)
        trace = self._now.trace(self._now.with_full_body(message) if is_first else message)
        if is_own or self._is_in_first_group(trace):
            self._add([trace])
            if is_first and trace.links is None:
                self._limits.note_gap(
                    "Later steps may be omitted, because a message is too large or is not JSON."
                )
