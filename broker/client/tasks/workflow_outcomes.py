"""Finds out where workflows have stopped, many per search and without reading their successes.

A workflow is a root task with all of its descendants. Nothing is stored for this purpose: the
history keeps each failure together with its retry and the later runs of its ID.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker.client.session.checks import chunked
from broker.client.tasks.again import read_retry_notes
from broker.client.tasks.retry_message import retry_id
from broker.client.tasks.runs import TaskRun, to_task_run
from broker.wire.live_tasks import LiveFilter, Stage
from broker.wire.task_ends import (
    FAILED,
    FINAL_STATES,
    REPLACED_TEXT,
    STATE_NAMES,
    STOPPED,
    Follower,
    is_failed_body,
)
from broker.wire.tasks import ROOTS_MAX, TaskFilter

if TYPE_CHECKING:
    from broker.client.client import Client

PAGE: Final = 250
STOPPED_MAX: Final = 2000
"""Number of a workflow's unsuccessful runs after which only its failures are still checked."""
SCANNED_MAX: Final = 2000
SEARCHED_MAX: Final = 100_000
"""Number of in-flight, waiting and delayed tasks each that `unfinished_roots` lists or searches."""
FOLLOW_UP_MS: Final = 3_600_000
"""A task with a later ETA, such as a reminder, does not keep its workflow unfinished."""

_FAILED: Final = tuple(STATE_NAMES[state] for state in FAILED)
ACCIDENTS: Final = ("expired", "dropped", "purged", "deleted with its queue")
"""How the reason of a revoked task starts if its removal was not aimed at that task."""
_MERGES: Final = ("merged", "superseded")


@dataclass(slots=True)
class WorkflowOutcomes:
    """The workflows that have not run to their end, by root ID."""

    failed: dict[str, TaskRun] = field(default_factory=dict)  #: a step that still needs a retry
    canceled: set[str] = field(default_factory=set)  #: stopped on purpose, as by a revocation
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
        self._ended_early: set[str] = set()

    def find_stopped(self, roots: dict[str, int]) -> dict[str, int]:
        """Record the workflows that ended early without a failure, and return those with one."""
        to_check, counts = {}, Counter[str]()
        for page in self._pages(TaskFilter(states=STOPPED), roots):
            for run, followers in page:
                counts[run.root_id] += 1
                if run.state in _FAILED:
                    to_check[run.root_id] = roots[run.root_id]
                    self._failed_names[run.task_id] = run.task
                elif run.message != REPLACED_TEXT:
                    self._record_early_end(run, followers)
            for id in {run.root_id for run, _ in page if counts[run.root_id] > STOPPED_MAX}:
                to_check[id] = roots.pop(id)
        return to_check

    def _record_early_end(self, run: TaskRun, followers: Sequence[Follower]) -> None:
        self._ended_early.add(run.task_id)
        if run.state in ("revoked", "merged"):
            has_failed = run.message.startswith(ACCIDENTS)
            is_canceled = run.task_id == run.root_id or not run.message.startswith(_MERGES)
        else:  # a chord waits forever for an ignored part
            is_part = any(each.header_id == run.group_id != "" for each in followers)
            has_failed, is_canceled = run.state == "ignored" and is_part, bool(followers)
        if has_failed:
            self.found.failed.setdefault(run.root_id, run)
        elif is_canceled:
            self.found.canceled.add(run.root_id)

    def check_failures(self, roots: dict[str, int]) -> None:
        """Record the newest failure of each workflow that no later run has replaced."""
        later: set[str] = set()
        for page in self._pages(TaskFilter(states=FINAL_STATES, repeats=True), roots):
            last = []
            for run, _ in page:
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
        done = {run for run, id in forced.items() if not (queued[id] or id in self._ended_early)}
        return [run for run in runs if run not in done]

    def _pages(
        self, wanted: TaskFilter, roots: Mapping[str, int]
    ) -> Iterator[list[tuple[TaskRun, Sequence[Follower]]]]:
        """Yield the matching runs, newest first. The caller may remove roots between pages."""
        after: tuple[int, ...] | None = ()
        while roots and after is not None:
            if time.monotonic() >= self._deadline:
                self.found.unchecked.update(roots)
                return
            wanted = replace(wanted, root_ids=tuple(roots), since_ms=max(0, min(roots.values())))
            page = self._client.tasks._search_page(wanted, after, PAGE)
            after = page.next
            runs = ((to_task_run(row), row.end.followers) for row in page.rows)
            yield [(run, then) for run, then in runs if run.ended_ms >= roots.get(run.root_id, inf)]


def unfinished_roots(client: Client, among: Sequence[str] = ()) -> tuple[set[str], bool]:
    """Return the root IDs of the tasks in the queues, and whether all tasks were read.

    With `among`, the nodes skip other roots, which lets the scan cover far more tasks.
    """
    roots: set[str] = set()
    is_complete = True
    # In lifecycle order, so that a task that advances during the scan is still found.
    for stage in (Stage.DELAYED, Stage.WAITING, Stage.IN_FLIGHT):
        after: Sequence[int] | None = ()
        left = SEARCHED_MAX if among else SCANNED_MAX
        while after is not None and left > 0:
            wanted = LiveFilter(root_ids=tuple(id for id in among if id not in roots))
            if among and not wanted.root_ids:
                return roots, True
            step = client.tasks.scan(stage, wanted, after=after, limit=1000)
            after, left = step.next, left - max(1, step.scanned if among else len(step.rows))
            for row in step.rows:
                if row.retries or row.due_ms < step.now_ms + FOLLOW_UP_MS:
                    roots.add(row.root_id or row.task_id)
        is_complete &= after is None
    return roots, is_complete
