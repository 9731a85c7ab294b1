"""Collects a group's members (its parts) and tracks the progress of its chord.

    task history         parts that have finished
    queues               parts that are waiting, running or dead-lettered
    result store         with RaftMQ's backend: a chord's size and count, and a saved group's IDs
    celery.chord_unlock  with a polling backend: the IDs of a chord's parts

A part that is itself a chain or chord has no message until its last task is sent. Until then, it is
represented by one of its earlier tasks, called a step.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec.structs import replace

from broker.client import Client
from broker.tasks.model.chord_keys import CHORD_KEY, GROUP_KEY
from broker.tasks.model.followers import followers_in
from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.bodies import mentions
from broker.tasks.workflow.history import HistoryReader, SearchBudget, is_valid_result_key
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.summaries import (
    GroupProgress,
    group_sentence,
    outstanding_sentence,
)
from broker.tasks.workflow.traces import (
    Trace,
    age_key,
    attention_key,
    body_of,
    current_line,
    current_traces,
    json_of,
    task_list,
    unsent_line,
    was_sent,
)
from broker.tasks.workflow.views import GROUP, UNLOCK, GroupStory, TaskLine
from broker.wire.queues import MessageView
from broker.wire.task_ends import EndState, Follower, sanitize_name
from broker.wire.tasks import TaskFilter

RUNS_MAX: Final = 10_000
"""Maximum number of runs read per group. Beyond it, only unsuccessful runs are read."""
UNSUCCESSFUL_MAX: Final = 1000
SAVED_BYTES_MAX: Final = 1 << 20
"""Maximum size of a saved list of parts. Larger lists are not decoded."""
_UNSUCCESSFUL: Final = tuple(
    EndState[name.upper()] for name in (*views.UNSUCCESSFUL, Status.IGNORED)
)


class GroupCollector:
    """Collects the available information about one group."""

    def __init__(
        self,
        client: Client,
        past: HistoryReader,
        now: QueueReader,
        limits: SearchBudget,
        id: str,
        runs_max: int | None = None,
    ) -> None:
        self._runs_max = runs_max or RUNS_MAX
        self._client, self._past, self._now, self._limits, self._id = client, past, now, limits, id
        self._traces: list[Trace] = []
        self._ids: list[str] = []  #: IDs of all group members, if a saved list was found
        self._body: Follower | None = None
        self._later: set[str] = set()
        """IDs of the tasks that run after the group. They are not members, even though Celery may
        give a chord's body the group's ID.
        """
        self._has_all_runs = self._has_all_failures = True
        # Set by `collect`, for the list of open workflows.
        self.is_chord_open = False  #: RaftMQ's result backend has the chord, which has not ended
        self.is_ended_exact = False  #: no finished part was missed
        self.is_failed_exact = False  #: no unsuccessful part was missed
        self.outstanding = ""  #: what the group is waiting for

    def collect(self, known: Iterable[Trace], limit: int, now_ms: int) -> GroupStory | None:
        """Return the group's progress, or None if there is no evidence that it was sent.

        Args:
            known: Traces of the group that the caller has already read.
        """
        self._add(known)
        self._read_saved()
        since_ms = self._read_history()
        progress = self._progress()
        body = self._body_line()
        is_over = body.state != Status.NOT_SENT if body else False
        if not is_over and not (progress and progress.ended):
            self._read_queues()
            # Read the history again, because a member that finished between the two reads above was
            # missed by both.
            wanted = TaskFilter(leads_to=self._id, since_ms=since_ms)
            self._add(self._past.runs(wanted, UNSUCCESSFUL_MAX).traces)
            self._fetch_missing()
            progress, body = self._progress(), self._body_line()
        parts = self._parts()
        if not parts and progress is None:
            return None
        tally = self._tally(parts, progress)
        self.is_chord_open = progress is not None and not progress.ended
        self.is_ended_exact = tally.is_ended_exact
        is_recorded = tally.ended == sum(each.state in views.FINAL_STATES for each in parts)
        self.is_failed_exact = is_recorded if self._has_all_runs else self._has_all_failures
        self.outstanding = outstanding_sentence(tally, body, self._now.stall_reason, now_ms)
        return GroupStory(
            group_id=self._id,
            sentence=group_sentence(tally, body, self._now.stall_reason, now_ms),
            size=tally.size,
            is_size_exact=tally.is_size_exact,
            ended=tally.ended,
            unseen=tally.unseen,
            counted=None if progress is None else progress.count,
            body=body,
            parts=task_list(parts, limit),
        )

    # --- reading --------------------------------------------------------------------------

    def _add(self, traces: Iterable[Trace]) -> None:
        for trace in traces:
            self._traces.append(trace)
            self._note_body(trace.followers)
            if trace.line.group_id == self._id:
                self._later.update(each.task_id for each in trace.followers)

    def _note_body(self, followers: Iterable[Follower]) -> None:
        if self._body is None:
            self._body = next((each for each in followers if each.header_id == self._id), None)

    def _progress(self) -> Any:
        key = CHORD_KEY + self._id
        return self._client.results.chord_progress(key) if is_valid_result_key(key) else None

    def _read_saved(self) -> None:
        key = GROUP_KEY + self._id
        data = self._client.results.get(key) if is_valid_result_key(key) else None
        if data is not None and len(data) <= SAVED_BYTES_MAX:
            match json_of(data, dict[str, Any]):
                case {"result": [_, list(results)]}:
                    self._ids = list(dict.fromkeys(_ids_in(results)))

    def _read_history(self) -> int:
        """Read the group's finished runs, and return the start time for the next read."""
        runs = self._past.runs(TaskFilter(leads_to=self._id), self._runs_max)
        self._add(runs.traces)
        self._has_all_runs = self._has_all_failures = runs.is_complete
        if runs.traces and not runs.is_complete:
            until_ms = (runs.traces[-1].line.ended_ms or 0) + 1
            wanted = TaskFilter(leads_to=self._id, states=_UNSUCCESSFUL, until_ms=until_ms)
            earlier, self._has_all_failures = self._past.runs(wanted, UNSUCCESSFUL_MAX)
            self._add(earlier)
            self._limits.note_gap(
                f"Only the latest {len(runs.traces):,} runs of group {self._id} were read, plus "
                f"up to {UNSUCCESSFUL_MAX:,} earlier ones that did not succeed."
            )
        return max(0, (runs.traces[0].line.ended_ms or 0) - 1000) if runs.traces else 0

    def _read_queues(self) -> None:
        is_body_read = False
        for message in self._now.linked([self._id]):
            is_part = message.headers.get("group") == self._id
            if message.task == UNLOCK and self._id in message.body and not is_part:
                self._read_unlock(self._now.with_full_body(message))
            elif is_part or mentions(message, self._id):
                is_wanted = not is_part or (self._body is None and not is_body_read)
                is_body_read |= is_part
                self._add(
                    [self._now.trace(self._now.with_full_body(message) if is_wanted else message)]
                )

    def _read_unlock(self, message: MessageView) -> None:
        match body_of(message):
            case ([self._id, body], {"result": list(results)}, _):
                self._ids = list(dict.fromkeys(_ids_in(results)))
                self._note_body(followers_in({"chord": body}, self._id))

    def _fetch_missing(self) -> None:
        """Search the queues by task ID for parts and steps whose messages have not been found."""
        missing = [line for line in self._parts() if line.state in _OPEN]
        ids = dict.fromkeys(line.task_id for line in missing)
        for trace in current_traces(self._traces).values():
            part = self._part_of_step(trace)
            if part is not None and part.task_id in ids and trace.line.state == Status.SUCCEEDED:
                ids[trace.followers[0].task_id] = None
        self._add(self._assign_to_group(self._now.find(list(ids))))

    def _assign_to_group(self, traces: list[Trace]) -> list[Trace]:
        """Set this group's ID on the traces of known members, regardless of their headers."""
        ids = set(self._ids)
        return [
            each._replace(line=replace(each.line, group_id=self._id))
            if each.line.task_id in ids
            else each
            for each in traces
        ]

    def _body_line(self) -> TaskLine | None:
        if self._body is None:
            return None
        if members := current_traces(self._body_members()):
            line = min((each.line for each in members.values()), key=attention_key)
            return replace(line, note="one task of a group")
        id = self._body.task_id
        sent = [each.line.sent_ms for each in self._traces if each.line.sent_ms]
        since_ms = max(0, min(sent, default=0) - 60_000)
        traces = self._now.find([id]) or [
            *self._past.runs(TaskFilter(task_id=id, since_ms=since_ms), 1).traces
        ]
        # A task that replaces itself with a group ends as ignored, and the body inherits its ID.
        if any(each.line.parent_id == id for each in self._traces):
            traces = [each for each in traces if each.line.state != Status.IGNORED]
        if not was_sent(traces):
            line = unsent_line(self._body)
            if traces and not any(each.line.state in views.UNSUCCESSFUL for each in self._traces):
                return replace(line, error=traces[0].line.error, message=traces[0].line.message)
            return line
        return current_line(traces, self._past.results([id]))

    def _body_members(self) -> list[Trace]:
        """Return the tasks of the chord's body, if that body is itself a group.

        These tasks have the same group ID as the members of the chord's header, but do not list the
        body as a task that follows them. A truncated message may lack that list, so a task is
        included only if it has also run or was sent by a member of the header.
        """
        if self._body is None or self._body.task != GROUP:
            return []
        own = [each for each in self._traces if each.line.group_id == self._id]
        parts = {
            each.line.task_id
            for each in own
            if any(f.header_id == self._id for f in each.followers)
        }
        return [
            each
            for each in own
            if each.line.task_id not in parts
            and (each.line.parent_id in parts or (each.line.begun_ms and each.line.ended_ms))
        ]

    # --- counting -------------------------------------------------------------------------

    def _part_of_step(self, trace: Trace) -> Follower | None:
        """Return the group member that is the last task in this task's chain, or None."""
        for each in trace.followers:
            if each.header_id == self._id or each.task_id in self._later:
                return None
            if each.group_id == self._id:
                return each
        return None

    def _parts(self) -> list[TaskLine]:
        """Return the current state of each member of the group."""
        own = current_traces(each for each in self._traces if each.line.group_id == self._id)
        members = {each.line.task_id for each in self._body_members()}
        later = self._later | members
        parts = {id: trace.line for id, trace in own.items() if id not in later}
        steps: dict[Follower, list[Trace]] = {}
        for trace in current_traces(
            t for t in self._traces if t.line.group_id != self._id
        ).values():
            # Once the chord's body has been sent, such a task must belong to a chain in the body,
            # not to the header.
            if (part := self._part_of_step(trace)) is not None and not members:
                steps.setdefault(part, []).append(trace)
        senders = {line.parent_id for line in parts.values()}
        for part, traces in steps.items():
            if part.task == GROUP and any(each.line.task_id in senders for each in traces):
                continue  # the chain ends in a group, whose tasks are now members themselves
            # A task that called `replace` finishes as ignored, and the last task of its replacement
            # inherits its ID.
            if part.task_id not in parts or parts[part.task_id].state == Status.IGNORED:
                parts[part.task_id] = _line_for_unsent_part(part, traces)
        missing = [id for id in self._ids if id not in parts]
        stored = {each.line.task_id: each.line for each in self._past.results(missing)}
        for index, id in enumerate(self._ids):
            if id not in parts:
                line = stored.get(id) or TaskLine(task_id=id, state=Status.UNKNOWN)
                parts[id] = replace(line, group_id=self._id, group_index=index, traceback="")
        return list(parts.values())

    def _tally(self, parts: list[TaskLine], progress: Any) -> GroupProgress:
        known = progress.size if progress is not None and progress.size else len(self._ids)
        highest = max((line.group_index or 0 for line in parts), default=-1)
        counted = 0 if progress is None else progress.count
        size = known or max(len(parts), highest + 1, counted)
        seen = [line for line in parts if line.state != Status.UNKNOWN]
        ended = sum(line.state in views.FINAL_STATES for line in seen)
        others = len(seen) - ended
        # The result backend's count may include members that are missing from the history, but it
        # never includes ignored tasks.
        uncounted = sum(line.state == Status.IGNORED for line in seen)
        ended = max(ended, min(counted + uncounted, size - others))
        is_sending = progress is not None and not progress.size
        return GroupProgress(
            parts=seen,
            size=max(size, ended + others),
            is_size_exact=bool(known)
            or (self._has_all_runs and self._now.is_complete and not is_sending),
            ended=ended,
            is_ended_exact=self._has_all_runs or progress is not None or ended + others >= size,
            counted=None if progress is None else counted,
            is_sending=is_sending,
            has_all_queued=self._now.is_complete,
        )


_OPEN: Final = (*views.RETRYING, Status.IGNORED, Status.NOT_SENT, Status.UNKNOWN)
"""States in which a group member may have a message that the search of the queues did not find."""


def _line_for_unsent_part(part: Follower, steps: list[Trace]) -> TaskLine:
    """Return the `TaskLine` for a group member that has not been sent yet.

    If an earlier task in the member's chain is pending or has failed, that task represents the
    member.
    """
    going = [each.line for each in steps if each.line.state in (*views.IN_QUEUES, *views.RETRYING)]
    broken = [each.line for each in steps if each.line.state in views.UNSUCCESSFUL]
    if not going and not broken:
        last = max(steps, key=age_key).line
        return replace(unsent_line(part), note=f"it follows {last.task}, which has finished")
    step = min(going or broken, key=attention_key)
    note = "; ".join(filter(None, (f"a step before {part.task}", step.note)))
    return replace(step, group_index=unsent_line(part).group_index, note=note)


def _ids_in(results: list[Any], depth: int = 0) -> Iterator[str]:
    """Yield the task IDs in the output of Celery's `as_tuple`: ((id, parent), results or None)."""
    for each in results:
        match each:
            case [_, list(inner)] if depth < 8:
                yield from _ids_in(inner, depth + 1)
            case [[str(id), _], None]:
                yield sanitize_name(id)
