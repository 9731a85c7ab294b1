"""Finds out where workflows have stopped, for many at once and without reading their successes.

A workflow is a root task with all of its descendants. Nothing is stored for this purpose: the
history keeps each failure together with its retry and the later runs of its ID.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker.client.session.checks import chunked
from broker.client.tasks.again import read_retry_notes
from broker.client.tasks.retry_message import retry_id
from broker.client.tasks.runs import TaskRun
from broker.wire.live_tasks import LiveFilter, Stage
from broker.wire.task_ends import FAILED, FINAL_STATES, STATE_NAMES, STOPPED, is_failed_body
from broker.wire.tasks import ROOTS_MAX, TaskFilter

if TYPE_CHECKING:
    from broker.client.client import Client

PAGE: Final = 250
SCANNED_MAX: Final = 2000
"""Number of in-flight, waiting and delayed tasks each that `unfinished_roots` reads."""
FOLLOW_UP_MS: Final = 3_600_000
"""A task with a later ETA, such as a reminder, does not keep its workflow unfinished."""

_FAILED: Final = tuple(STATE_NAMES[state] for state in FAILED)
_ACCIDENTS: Final = ("expired", "dropped")
"""How the reason of a revoked task starts if neither an operator nor the application removed it."""


@dataclass(slots=True)
class WorkflowOutcomes:
    """The workflows that have not run to their end, by root ID."""

    failed: dict[str, TaskRun] = field(default_factory=dict)  #: a step that still needs a retry
    canceled: set[str] = field(default_factory=set)  #: the root task was revoked or merged
    unchecked: set[str] = field(default_factory=set)  #: the time ran out


def find_outcomes(client: Client, roots: Mapping[str, int], deadline: float) -> WorkflowOutcomes:
    """Check workflows for steps that have failed and not succeeded since.

    Args:
        client: The client to use.
        roots: The ID of each root task, and the Unix time in ms from which its runs count.
        deadline: The `time.monotonic` value at which to stop searching.
    """
    search = _Search(client, deadline)
    for batch in chunked(sorted(roots, key=roots.__getitem__, reverse=True), ROOTS_MAX):
        search.check_failures(search.find_stopped({id: roots[id] for id in batch}))
    search.found.unchecked -= search.found.failed.keys()
    return search.found


class _Search:
    def __init__(self, client: Client, deadline: float) -> None:
        self._client, self._deadline = client, deadline
        self.found = WorkflowOutcomes()
        self._failed_names: dict[str, str] = {}  #: by task ID

    def find_stopped(self, roots: dict[str, int]) -> dict[str, int]:
        """Record the workflows with a removed task, and return those with a failure."""
        with_failure, counts = {}, Counter[str]()
        for page in self._pages(TaskFilter(states=STOPPED), roots):
            for run in page:
                if run.state in _FAILED:
                    with_failure[run.root_id] = roots[run.root_id]
                    counts[run.root_id] += 1
                    self._failed_names[run.task_id] = run.task
                elif run.message.startswith(_ACCIDENTS):
                    self.found.failed.setdefault(run.root_id, run)
                elif run.task_id == run.root_id:
                    self.found.canceled.add(run.root_id)
            for id in {run.root_id for run in page if counts[run.root_id] > PAGE}:
                del roots[id]  # one large failure must not use up the time of the others
        return with_failure

    def check_failures(self, roots: dict[str, int]) -> None:
        """Record the newest failure of each workflow that no later run has replaced."""
        later: set[str] = set()
        for page in self._pages(TaskFilter(states=FINAL_STATES, repeats=True), roots):
            last = []
            for run in page:
                if run.state in _FAILED and later.isdisjoint((run.task_id, retry_id(run))):
                    last.append(run)
                if run.state in _FAILED or run.state in ("success", "ignored"):
                    later.add(run.task_id)
            for run in self._without_forced_retries(last):
                if self._follows_failure(run):
                    self.found.failed.setdefault(run.root_id, run)
                elif roots.pop(run.root_id, None) is not None:
                    self.found.failed[run.root_id] = run

    def _follows_failure(self, run: TaskRun) -> bool:
        """A chord's body or an errback is reported only if the step before it has been repaired."""
        may_be_errback = self._failed_names.get(run.parent_id, run.task) != run.task
        return may_be_errback or is_failed_body(run.sent_ms, run.error)

    def _without_forced_retries(self, runs: Sequence[TaskRun]) -> list[TaskRun]:
        """Omit the runs whose forced retry has finished. Only a note has its random ID."""
        notes = zip(runs, read_retry_notes(self._client, map(retry_id, runs)), strict=True)
        forced = {
            run: note.task_id for run, note in notes if note and note.task_id != retry_id(run)
        }
        queued = self._client.find_tasks(forced.values()) if forced else {}
        return [run for run in runs if run not in forced or queued[forced[run]]]

    def _pages(self, wanted: TaskFilter, roots: Mapping[str, int]) -> Iterator[list[TaskRun]]:
        """Yield the matching runs, newest first. The caller may remove roots between pages."""
        after: Sequence[int] | None = ()
        while roots and after is not None:
            if time.monotonic() >= self._deadline:
                self.found.unchecked.update(roots)
                return
            wanted = replace(wanted, root_ids=tuple(roots), since_ms=max(0, min(roots.values())))
            page = self._client.tasks.history(
                wanted, after=after, limit=PAGE, within=0, check_gap=False
            )
            after = page.next
            yield [e for e in page.runs if e.root_id in roots and e.ended_ms >= roots[e.root_id]]


def unfinished_roots(client: Client) -> tuple[set[str], bool]:
    """Return the root IDs of the tasks in the queues, and whether all tasks were read."""
    roots: set[str] = set()
    is_complete = True
    # In lifecycle order, so that a task that advances during the scan is still found.
    for stage in (Stage.DELAYED, Stage.WAITING, Stage.IN_FLIGHT):
        after: Sequence[int] | None = ()
        left = SCANNED_MAX
        while after is not None and left > 0:
            step = client.tasks.scan(stage, LiveFilter(), after=after, limit=1000)
            after, left = step.next, left - max(1, len(step.rows))
            for row in step.rows:
                if row.retries or row.due_ms < step.now_ms + FOLLOW_UP_MS:
                    roots.add(row.root_id or row.task_id)
        is_complete &= after is None
    return roots, is_complete
