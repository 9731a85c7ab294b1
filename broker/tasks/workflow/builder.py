"""Builds the timeline for an ID, which may identify one of three things.

- A task that was sent, if the ID has a message, a run or a result.
- A group or the header of a chord, if other tasks have the ID as their group ID.
- A task that has not been sent yet, if other tasks list the ID as a follower. A follower is a task
  that Celery sends after another one finishes, as in a chain or chord.

Messages are read before the history, so that a task that finishes between the two reads is still
found.
"""

import time
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.errors import NotFound
from broker.tasks.cancellations import canceled_among
from broker.tasks.model.status import Status
from broker.tasks.repair.retry import read_retry_note
from broker.tasks.repair.retry_message import retry_id
from broker.tasks.workflow import views
from broker.tasks.workflow.bodies import mentions
from broker.tasks.workflow.graph import Graph
from broker.tasks.workflow.groups import GroupCollector
from broker.tasks.workflow.history import HistoryReader, SearchBudget
from broker.tasks.workflow.later_steps import RemainderReader
from broker.tasks.workflow.queues import QueueReader, Searches
from broker.tasks.workflow.steps import Layout
from broker.tasks.workflow.summaries import (
    events_of,
    since_requeue,
    task_sentence,
    unsent_sentence,
)
from broker.tasks.workflow.traces import (
    Trace,
    attention_key,
    current_line,
    current_traces,
    in_order,
    is_settled,
    task_list,
    unsent_line,
    was_sent,
)
from broker.tasks.workflow.views import (
    GROUP,
    UNLOCK,
    GroupStory,
    Story,
    StoryEvent,
    TaskLine,
    TaskList,
)
from broker.text.formatting import timestamp_text
from broker.wire.task_ends import FOLLOWERS_MAX, Follower, sanitize_name
from broker.wire.tasks import TaskFilter

RUNS_MAX: Final = 100
PARENTS_MAX: Final = 20
CHILDREN_MAX: Final = 10_000
LEADS_MAX: Final = 20
SLACK_MS: Final = 2000
"""Allowance for worker clock skew and for the transit time of a message or acknowledgement."""


class UnknownId(NotFound):
    """No task or group was found for an ID. With `gaps`, one may exist nevertheless."""

    def __init__(self, text: str, gaps: Sequence[str] = ()) -> None:
        super().__init__(" ".join((text, *gaps)))
        self.gaps = gaps


class TimelineBuilder:
    """Builds the timeline for a single ID."""

    def __init__(
        self,
        client: Client,
        id: str,
        limit: int,
        past: HistoryReader | None = None,
        searches: Searches | None = None,
    ) -> None:
        """Prepare a timeline with at most `limit` tasks in each list, in the budget of `past`."""
        self._client, self._full_id, self._limit = client, id, limit
        self._id = sanitize_name(id)  # as traces have it
        self._past = past or HistoryReader(client, SearchBudget())
        self._limits = self._past.limits
        self._now = QueueReader(client, self._limits, searches)
        self._now_ms = int(time.time() * 1000)

    def build(self) -> Story:
        """Return the timeline, or raise `NotFound` if the ID is unknown."""
        runs = self._runs()
        leads = self._past.runs(TaskFilter(leads_to=self._id), LEADS_MAX).traces
        story = self._describe(runs, leads)
        task, group = story.task, story.group
        is_over = task.state == Status.SUCCEEDED if task else group and group.ended == group.size
        if is_over:
            return story
        later = (each.workflow_id for each in (*runs, *leads))
        if not canceled_among(self._client, {self._id, *later}.union(*(t.ids for t in runs))):
            return story
        if story.runs or group:
            return replace(story, sentence=f"{story.sentence} Its workflow was canceled.")
        name = (task.task or "The task") if task else "The group"
        return replace(story, sentence=f"{name} will not run, because its workflow was canceled.")

    def _describe(self, runs: list[Trace], leads: list[Trace]) -> Story:
        if was_sent(runs):
            return self._for_task(runs, leads)
        stored = runs[-1:] or self._past.results([self._full_id])
        # A task that called `replace` finishes as ignored, and the replacement has other IDs.
        if not stored and (not leads or leads[0].line.state == Status.IGNORED):
            leads = self._leads_in_queues() + leads
        awaited = _follower(leads, self._id)
        if stored or (awaited is not None and awaited.task != GROUP):
            return self._for_unsent_task(awaited, leads, stored)
        if (group := self._group(self._id, leads)) is not None:
            first = next(iter(group.parts.tasks), None)
            parents = self._parents(first) if first is not None else []
            return self._timeline(group.sentence, group=group, parents=parents)
        if before := self._predecessors(leads):
            sentence = unsent_sentence("The group", before[0], self._now.stall_reason, self._now_ms)
            return self._timeline(sentence, before=before)
        self._past.note_deleted_runs(0)
        raise UnknownId(self._not_found_message(), self._limits.gaps)

    def find_related(self) -> list[Trace]:
        """Return traces from the ID's workflow, or [] if the ID only has a stored result.

        Raises:
            NotFound: The ID is unknown.
        """
        found = (
            self._now.find([self._full_id])
            or self._past.runs(TaskFilter(root_id=self._id), 1).traces
            or self._past.runs(TaskFilter(leads_to=self._id), 1).traces
            or self._past.runs(TaskFilter(parent_id=self._id), 1).traces
            or self._leads_in_queues()
        )
        if not found and not self._past.results([self._full_id]):
            self._past.note_deleted_runs(0)
            raise UnknownId(self._not_found_message(), self._limits.gaps)
        return found

    def _timeline(self, sentence: str, **parts: object) -> Story:
        story = replace(Story(id=self._full_id, sentence=sentence, now_ms=self._now_ms), **parts)
        self._past.note_deleted_runs(_start_of(story))
        return replace(story, gaps=self._limits.gaps)

    def _not_found_message(self) -> str:
        vhost, oldest_ms = self._client.address.vhost, self._past.oldest_ms
        said = [f"the ID '{self._full_id}' was not found in virtual host '{vhost}'."]
        if self._past.is_kept and oldest_ms is not None:
            said.append(f"The history starts at {timestamp_text(oldest_ms)}.")
        return " ".join(said)

    def _group(self, id: str, known: list[Trace]) -> GroupStory | None:
        gathering = GroupCollector(self._client, self._past, self._now, self._limits, id)
        return gathering.collect(known, self._limit, self._now_ms) if id else None

    # --- a task that was sent -------------------------------------------------------------

    def _runs(self) -> list[Trace]:
        """Return the task's runs and messages, oldest first."""
        messages = self._now.find([self._full_id])
        runs = self._past.runs(TaskFilter(task_id=self._id), RUNS_MAX, tracebacks=True).traces
        if len(runs) == RUNS_MAX:
            self._limits.note_gap(f"Only the last {RUNS_MAX} runs of the task are shown.")
        going = [each for each in messages if not is_settled(each, runs)]
        return in_order(runs + going)

    def _for_task(self, runs: list[Trace], leads: list[Trace]) -> Story:
        task = current_line(runs, self._past.results([self._full_id]))
        own = current_line(runs, [])
        if task.state == Status.SUCCEEDED != own.state and read_retry_note(
            self._client, retry_id(own)
        ):
            task = own  # the stored result is a copy of its retry's
        followers = current_traces(runs)[self._id].followers
        lines, obstacle = [each.line for each in runs], self._now.stall_reason
        awaited = _follower(leads, self._id)
        group_id = task.group_id or _enclosing_group(followers)
        if any(each.line.group_id == group_id and _follower([each], self._id) for each in leads):
            group_id = ""  # Celery may give a chord's body the group ID of its header
        return self._timeline(
            task_sentence(since_requeue(task, lines[:-1]), obstacle, self._now_ms),
            task=task,
            runs=lines,
            events=self._with_lost_workers(events_of(lines, obstacle, self._now_ms), lines),
            parents=self._parents(task),
            after=[]
            if task.state in views.FINAL_STATES
            else [unsent_line(each) for each in followers],
            remainder=RemainderReader(self._client, self._past, self._now, self._limits).read(
                task, runs, self._limit
            ),
            children=self._children(lines),
            header=None if awaited is None else self._group(awaited.header_id, leads),
            group=self._group(group_id, runs),
        )

    def _with_lost_workers(
        self, events: Iterable[StoryEvent], lines: list[TaskLine]
    ) -> list[StoryEvent]:
        """Add an event for each worker that was lost while the task was unacknowledged.

        Such a worker could not record a run, and the broker does not know whether it had started
        the task.
        """
        merged, places = list(events), {(line.queue, line.message_id) for line in lines}
        for worker in self._past.gone_workers():
            held = worker.went_back
            if any(
                each.task_id == self._id or (each.queue, each.message) in places for each in held
            ):
                text = (
                    f"was requeued because worker {worker.worker} was lost before acknowledging it"
                )
                later = (
                    at for at, each in enumerate(merged) if (each.at_ms or 1 << 62) > worker.at_ms
                )
                merged.insert(
                    next(later, len(merged)), StoryEvent(worker.at_ms, Status.QUEUED, text)
                )
        return merged

    def _parents(self, task: TaskLine) -> list[TaskLine]:
        """Return a task's ancestors, from the root down to its parent."""
        found: dict[str, TaskLine] = {task.task_id: task}
        id = task.parent_id
        while id and id not in found:
            if len(found) > PARENTS_MAX or self._limits.is_exhausted():
                self._limits.note_gap("Only the root and the nearest parents are shown.")
                break
            found[id] = self._line_of(id)
            id = found[id].parent_id
        if task.root_id and task.root_id not in found and task.parent_id:
            found[task.root_id] = self._line_of(task.root_id)
        return list(found.values())[:0:-1]

    def _line_of(self, id: str) -> TaskLine:
        traces = self._now.find([id]) or self._past.runs(TaskFilter(task_id=id), 1).traces
        known = current_traces(traces or self._past.results([id])).get(id)
        return TaskLine(task_id=id, state=Status.UNKNOWN) if known is None else known.line

    def _children(self, runs: list[TaskLine]) -> TaskList:
        begun = [run for run in runs if run.begun_ms is not None]
        if not begun:
            return TaskList()
        since_ms = min(run.begun_ms or 0 for run in begun) - SLACK_MS
        traces = [
            self._now.trace(message)
            for message in self._now.linked([self._id])
            if message.headers.get("parent_id") == self._full_id
        ]
        wanted = TaskFilter(parent_id=self._id, since_ms=max(0, since_ms))
        ended = self._past.runs(wanted, CHILDREN_MAX).traces
        if len(ended) == CHILDREN_MAX:
            self._limits.note_gap(
                f"Only the latest {CHILDREN_MAX:,} runs of child tasks were read."
            )
        children = current_traces(traces + ended)
        retried = [id for id, each in children.items() if each.line.state in views.RETRYING]
        children |= current_traces(self._now.find(retried))
        children.pop(self._id, None)
        return task_list((each.line for each in children.values()), self._limit)

    # --- a task that was not sent ---------------------------------------------------------

    def _leads_in_queues(self) -> list[Trace]:
        """Search the queues for a task that refers to the requested ID.

        A task qualifies if it belongs to the requested group or precedes the requested task. Return
        a list with the first match, or [] if there is none.
        """
        for message in self._now.leading_to(self._id):
            is_named = message.headers.get("group") == self._id or mentions(message, self._full_id)
            if not is_named or message.task == UNLOCK:
                continue
            if lead := self._lead(self._now.trace(message), message.body):
                return [lead]
        return []

    def _lead(self, trace: Trace, body: str) -> Trace | None:
        """Return `trace` if its task is in the requested group or precedes the requested task."""
        if trace.line.group_id == self._id or any(self._id in f.ids for f in trace.followers):
            return trace
        for stage in Layout(trace.links).stages:  # `followers` has only the first and last steps
            for line in (each for each in stage.tasks if each.task_id == self._id):
                step, half = Follower(self._id, line.task, "", stage.group_id), FOLLOWERS_MAX // 2
                return trace._replace(
                    followers=(*trace.followers[:half], step, *trace.followers[half:])
                )
        if len(self._id) >= 32 and self._full_id in body and not body.startswith("["):
            # The body may be a pickle, which nodes never load. A substring match is enough, because
            # an ID this long cannot appear by coincidence.
            self._limits.note_gap(
                "The messages are not JSON, so the matching ID may be just a task argument."
            )
            return trace._replace(followers=(Follower(self._id, "", trace.line.group_id),))
        return None

    def _for_unsent_task(
        self, awaited: Follower | None, leads: list[Trace], stored: list[Trace]
    ) -> Story:
        """Build the timeline of a task that has no message or run.

        Args:
            stored: The task's stored result or history record, if any.
        """
        obstacle, before = self._now.stall_reason, self._predecessors(leads)
        header_id = awaited.header_id if awaited is not None else ""
        if not header_id and before and before[0].group_id:
            header_id = before[0].group_id  # an earlier chord in the same chain
        header = self._group(header_id, leads)
        task = unsent_line(awaited) if awaited is not None else stored[0].line
        if stored:
            task = replace(stored[0].line, task=stored[0].line.task or task.task)
        name = task.task or "The task"
        if header is not None and (header.body is None or header.body.state == Status.NOT_SENT):
            how = "was not sent" if stored else "is waiting for a chord"
            sentence, before = f"{name} {how}: {header.sentence}", []
        elif before and task.state != Status.SUCCEEDED:
            sentence = unsent_sentence(name, before[0], obstacle, self._now_ms)
        else:
            sentence = task_sentence(task, obstacle, self._now_ms)
        nearest = [*before, *(header.parts.tasks if header is not None else ())]
        parents = self._parents(nearest[0]) if nearest else []
        return self._timeline(sentence, task=task, before=before, header=header, parents=parents)

    def _predecessors(self, leads: list[Trace]) -> list[TaskLine]:
        """Return the preceding tasks that have not passed on their chain, unless through a retry.

        If all of them have, return only the one that was recorded last.
        """
        if not leads:
            return []
        newest = leads[0]
        ids = [newest.line.task_id]
        for each in newest.followers:
            if self._id in each.ids:
                break
            ids.append(each.task_id)
        with closing(Graph(leads + self._now.find(ids), {})) as graph:
            unfinished = [
                node.line
                for node in graph.nodes
                if node.line
                and (node.ends_chain or node.state not in (Status.SUCCEEDED, Status.REPLACED))
            ]
        return sorted(unfinished, key=attention_key) or [newest.line]


def _start_of(story: Story) -> int:
    """Return a time before the tasks of a timeline were sent, or 0 if one of them is missing."""
    groups = [each for each in (story.header, story.group) if each is not None]
    if any(each.unseen for each in groups) or (story.runs and story.runs[0].retries):
        return 0
    lines = [*story.runs, *story.before, *(line for each in groups for line in each.parts.tasks)]
    times = filter(None, (line.sent_ms or line.ended_ms for line in lines))
    return max(0, min(times, default=0) - SLACK_MS)


def _follower(leads: list[Trace], id: str) -> Follower | None:
    return next((each for lead in leads for each in lead.followers if each.task_id == id), None)


def _enclosing_group(followers: tuple[Follower, ...]) -> str:
    """Return the ID of the group that contains a task's chain, or ""."""
    return next((f.group_id for f in followers if f.group_id not in ("", f.header_id)), "")
