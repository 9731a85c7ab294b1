"""Selects the failed steps of one workflow for a retry.

A root ID does not cover a workflow. Celery makes each member of a top-level group or chord its own
root, and the body inherits the root of the part that finishes last. A body that fails without being
sent may have no root, and is the root of its errbacks. Groups and followers connect these roots.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker.client.tasks.again import (
    FailedRun,
    ProgressReporter,
    Selection,
    Verdict,
    read_retry_notes,
    select_retries,
)
from broker.client.tasks.retry_effects import EffectReader
from broker.client.tasks.retry_message import retry_id
from broker.client.tasks.runs import TaskRun, to_task_run
from broker.errors import InvalidArgument, NotFound
from broker.task_model.links import is_errback_call
from broker.wire.status import excerpt
from broker.wire.task_ends import (
    FINAL_STATES,
    EndState,
    TaskEnd,
    is_failed_body,
    sanitize_name,
)
from broker.wire.tasks import TaskFilter

if TYPE_CHECKING:
    from broker.client.client import Client

MEMBERS_MAX: Final = 500_000
"""Maximum number of runs that one search for a workflow's tasks reads."""
ROOTS_MAX: Final = 8
"""Maximum number of hops from the given ID to the start of its workflow."""
MARGIN_MS: Final = 60_000
"""How long before the first run of a workflow its failed chord body may have been recorded."""
_STOPPED: Final = {
    EndState.REVOKED: "was revoked or has expired, so it and its later steps must be sent again",
    EndState.EXPECTED: "raised an error that it declares in `throws`: select the state 'expected' "
    "to retry it",
}
_UNSENT: Final = (Verdict.WITHOUT_MESSAGE, Verdict.WITHOUT_QUEUE, Verdict.UNVERIFIED)


class WorkflowRetry:
    """Finds a workflow in the task history, and the obstacles to completing it."""

    def __init__(self, client: Client, id: str, say: ProgressReporter) -> None:
        """Read the workflow of a task or group. Raise `NotFound` if the ID is unknown."""
        self._client, self._say = client, say
        self._roots: set[str] = set()
        self._chords: dict[str, str] = {}  #: the group that each chord body waits for
        self._groups: dict[str, str] = {}  #: of the unsuccessful tasks and their followers
        self._children: dict[str, list[tuple[str, str, bool]]] = {}
        """The ID, name and `is_errback_call` of the tasks that each task has sent."""
        self._next_steps: set[str] = set()  #: of the unsuccessful tasks
        self._chained_parts: set[str] = set()
        self._stopped: dict[str, tuple[str, EndState]] = {}  #: name and state, by `retry_id`
        self._since_ms = int(time.time() * 1000)
        self._read_members(self._first_task(id))

    def _find(self, id: str, *fields: str) -> TaskEnd | None:
        """Return a run that has the ID in one of these filters, preferring one that was sent."""
        searches = (self._client.tasks.rows(replace(TaskFilter(), **{f: id})) for f in fields)
        end = None
        for row in chain.from_iterable(searches):
            if not is_failed_body((end := row.end).sent_ms, end.error):
                break
        return end

    def _find_queued(self, id: str) -> TaskEnd | None:
        for place in self._client.find_tasks([id])[id]:
            if message := self._client.message(place.queue, place.id, preview=0):
                root, group = (sanitize_name(message.headers.get(e)) for e in ("root_id", "group"))
                return TaskEnd("", id, EndState.RETRY, root_id=root, group_id=group)
        return None

    def _first_task(self, id: str) -> TaskEnd:
        end = self._find(id, "task_id", "leads_to", "root_id") or self._find_queued(id)
        if end is None:
            raise NotFound(
                f"no task or group has the ID '{excerpt(id)}' in the history or the queues of "
                f"virtual host '{excerpt(self._client.address.vhost)}'"
            )
        for _ in range(ROOTS_MAX):
            if not end.root_id or not (root := self._find(end.root_id, "task_id", "leads_to")):
                break
            end = root
        return end

    def _read_members(self, first: TaskEnd) -> None:
        # All branches of a workflow lead to its last step, or belong to its outermost group.
        shared = {first.group_id, *(first.followers[-1].ids if first.followers else ())} - {""}
        searches = [TaskFilter(root_id=first.root_id or first.task_id)]
        for wanted in searches + [TaskFilter(leads_to=id) for id in sorted(shared)]:
            finished: set[str] = set()
            rows = self._client.tasks.rows(
                wanted, progress=lambda left: self._say(f"reading the workflow: {left:,} runs left")
            )
            for count, row in enumerate(rows):
                if count >= MEMBERS_MAX:
                    raise InvalidArgument(
                        f"the workflow has more than {MEMBERS_MAX:,} runs: select its failed "
                        "tasks by root ID or group ID"
                    )
                end, self._since_ms = row.end, min(self._since_ms, row.ended_ms)
                self._roots.add(end.root_id or end.task_id)
                self._chords.update({e.task_id: e.header_id for e in end.followers if e.header_id})
                if end.parent_id not in ("", end.task_id):
                    has_id = is_errback_call(end.parent_id, end.group_id, end.arguments)
                    child = end.task_id, end.task, has_id
                    self._children.setdefault(end.parent_id, []).append(child)
                if end.state is not EndState.SUCCESS:
                    self._next_steps.update(e.task_id for e in end.followers)
                    self._groups[end.task_id] = end.group_id
                    self._groups.update({e.task_id: e.group_id for e in end.followers})
                    if _precedes_part(end):
                        self._chained_parts.add(end.task_id)
                if end.state in _STOPPED and end.task_id not in finished:
                    self._note_stop(to_task_run(row), end.state)
                if end.state in FINAL_STATES:
                    finished.add(end.task_id)

    def _note_stop(self, run: TaskRun, state: EndState) -> None:
        if not is_failed_body(run.sent_ms, run.error):
            self._stopped[retry_id(run)] = run.task, state

    def select(self, wanted: TaskFilter) -> tuple[Selection, list[str]]:
        """Return the failed steps that match a filter, and why they may not complete the workflow.

        Failed errbacks are not steps, and chord bodies that were never sent need no retry.
        """
        bodies: set[tuple[str, int]] = set()

        def is_member(run: TaskRun) -> bool:
            is_body = is_failed_body(run.sent_ms, run.error)
            # Followers omit the members of a group, but such a body's error names the failed part.
            part = run.message.removeprefix("Dependency ").partition(" raised")[0]
            if is_body and (group := self._groups.get(part)):
                self._chords.setdefault(run.task_id, group)
            if run.root_id not in self._roots and run.task_id not in self._chords:
                return False
            if is_body:
                bodies.add((run.task_id, run.ended_ms))
            return True

        wanted = replace(wanted, since_ms=max(wanted.since_ms, self._since_ms - MARGIN_MS))
        chosen = select_retries(self._client, wanted, self._say, is_member)
        reader, errbacks = EffectReader(self._client), self._errbacks_of(chosen.verdicts)
        notes = read_retry_notes(self._client, self._stopped)
        warnings = [
            f"step {name} {_STOPPED[state]}"
            for (name, state), note in zip(self._stopped.values(), notes, strict=True)
            if note is None and state not in wanted.states
        ]
        for run, verdict in list(chosen.verdicts.items()):
            if (run.task_id, run.ended_ms) in bodies:
                del chosen.verdicts[run]
                if verdict in _UNSENT and (group := self._chords.get(run.task_id)):
                    warnings.append(reader.chord_state(group).warning(run.task))
            elif run.task_id in errbacks:
                del chosen.verdicts[run]
            elif verdict in _UNSENT:
                warnings.append(f"step {run.task} is skipped, so its later steps will not run")
            elif (
                verdict is Verdict.SENT
                and not run.links.is_known
                and run.task_id in self._chained_parts
            ):
                warnings.append(
                    f"step {run.task} cannot repair its chord, because it is in a chain whose "
                    "messages are compressed or not JSON"
                )
        return chosen, warnings

    def _errbacks_of(self, runs: Iterable[FailedRun]) -> set[str]:
        """Return the IDs of these runs' errbacks, and of their later steps and retries."""
        left = [
            id
            for run in runs
            for id, task, has_id in self._children.get(run.task_id, ())
            if task != run.task and id not in self._next_steps
            if (task in run.links.errbacks if run.links.is_known else has_id)
        ]
        found: set[str] = set()
        while left:
            if (id := left.pop()) not in found:
                found.add(id)
                left += (child for child, _, _ in self._children.get(id, ()))
        return found


def _precedes_part(end: TaskEnd) -> bool:
    """Return whether a later step of a task's chain is a part of a chord."""
    return not end.group_id and any(
        body.header_id and body.header_id == part.group_id for part, body in pairwise(end.followers)
    )
