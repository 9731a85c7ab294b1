"""Reads finished runs and stored results within the time budget of a single request."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from broker.actions.tasks.history_as_text import missing_runs_text
from broker.actions.tasks.timeline.traces import Trace, trace_of_result, trace_of_row
from broker.client import Client
from broker.client.session.checks import KEY_BYTES_MAX, chunked
from broker.client.tasks.gaps import find_gap
from broker.wire.task_ends import RESULT_KEY
from broker.wire.tasks import FoundTasks, GoneWorker, TaskFilter

SEARCH_S: Final = 1.5
"""Time limit for one search."""
TIME_BUDGET_S: Final = 8.0
"""Time limit for the whole request. Searches that start later read only one batch of runs."""
STEP_ROWS: Final = 500
RESULTS_MAX: Final = 1000
RESULTS_PER_REQUEST: Final = 20


class SearchBudget:
    """The remaining time budget of a request, and notes on what had to be skipped."""

    def __init__(self, seconds: float = TIME_BUDGET_S) -> None:
        self._ends = time.monotonic() + seconds
        self.gaps: list[str] = []

    def is_exhausted(self) -> bool:
        return time.monotonic() >= self._ends

    def search_deadline(self, seconds: float | None = None) -> float:
        """Return the `time.monotonic` deadline for a search that starts now."""
        return min(self._ends, time.monotonic() + (seconds or SEARCH_S))

    def note_gap(self, gap: str) -> None:
        """Record a note for the user about information that is missing from the response."""
        if gap not in self.gaps:
            self.gaps.append(gap)


class FoundRuns(NamedTuple):
    """The runs found by a search, newest first."""

    traces: list[Trace]
    is_complete: bool


class HistoryReader:
    """Reads finished runs, stored results and disconnected workers from the cluster."""

    def __init__(self, client: Client, limits: SearchBudget) -> None:
        self._client, self._limits = client, limits
        size = client.tasks.size()
        self.is_kept, self.oldest_ms = size.keep_ms > 0, size.oldest_ms
        self._size = size
        if not self.is_kept:
            limits.note_gap("Finished runs are not shown because the task history is disabled.")

    def note_deleted_runs(self, since_ms: int) -> None:
        """Note a gap if runs since a time, or since any time for 0, may have been deleted."""
        gap = find_gap(self._size, TaskFilter(since_ms=since_ms)) if self.is_kept else None
        if gap is not None:
            text = missing_runs_text(gap)
            self._limits.note_gap(f"{text[0].upper()}{text[1:]} from the history.")

    def runs(
        self,
        wanted: TaskFilter,
        most: int,
        *,
        tracebacks: bool = False,
        seconds: float | None = None,
    ) -> FoundRuns:
        """Return up to `most` runs that match a filter, newest first, within `seconds`."""
        if not self.is_kept:
            return FoundRuns([], False)
        found: list[Trace] = []
        ends = self._limits.search_deadline(seconds)
        after: tuple[int, ...] | None = ()
        while after is not None and len(found) < most:
            step = self._step(wanted, after, min(STEP_ROWS, most - len(found)), tracebacks)
            found += map(trace_of_row, step.rows)
            after = step.next
            if after is not None and len(found) < most and time.monotonic() >= ends:
                self._limits.note_gap("The search timed out before covering the whole history.")
                break
        return FoundRuns(found, after is None)

    def _step(
        self, wanted: TaskFilter, after: tuple[int, ...], limit: int, tracebacks: bool
    ) -> FoundTasks:
        return self._client.tasks._search_page(wanted, after, limit, tracebacks)

    def gone_workers(self) -> list[GoneWorker]:
        """Return the workers that disconnected in the last day."""
        return self._client.tasks.gone_workers()

    def results(self, task_ids: Sequence[str]) -> list[Trace]:
        """Return traces for the tasks that have a final result in RaftMQ's result backend.

        Only the first `RESULTS_MAX` IDs are looked up, and only until the time limit.
        """
        found: list[Trace | None] = []
        ends = self._limits.search_deadline()
        usable = [id for id in task_ids[:RESULTS_MAX] if is_valid_result_key(RESULT_KEY + id)]
        for ids in chunked(usable, RESULTS_PER_REQUEST):
            values = self._client.results.get_many(RESULT_KEY + id for id in ids)
            found += map(trace_of_result, ids, values)
            if time.monotonic() >= ends:
                break
        return [each for each in found if each is not None]


def is_valid_result_key(key: str) -> bool:
    """Return whether a key is short enough for the result store."""
    return len(key.encode()) <= KEY_BYTES_MAX
