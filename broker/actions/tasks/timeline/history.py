"""Reads ended runs and stored results for one answer, within limits."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from broker.actions.tasks.timeline.traces import Trace, trace_of_result, trace_of_row
from broker.client import Client
from broker.client.session.checks import KEY_BYTES_MAX, parts
from broker.errors import AccessRefused, Refused
from broker.wire.task_ends import RESULT_KEY
from broker.wire.tasks import FoundTasks, GoneWorker, SearchHistory, TaskFilter

SEARCH_S: Final = 1.5
"""One search ends after this time."""
ANSWER_S: Final = 8.0
"""After this time, each further search of the answer makes only its first step."""
STEP_ROWS: Final = 500
RESULTS_MAX: Final = 1000
RESULTS_AT_ONCE: Final = 20


class Limits:
    """The time that is left for an answer, and what it could not see."""

    def __init__(self, seconds: float = ANSWER_S) -> None:
        self._ends = time.monotonic() + seconds
        self.gaps: list[str] = []

    def is_over(self) -> bool:
        return time.monotonic() >= self._ends

    def search_ends(self) -> float:
        """Return when a search that begins now must end, by `time.monotonic`."""
        return min(self._ends, time.monotonic() + SEARCH_S)

    def miss(self, gap: str) -> None:
        """Note what could not be seen, as a sentence."""
        if gap not in self.gaps:
            self.gaps.append(gap)


class Runs(NamedTuple):
    """What a search has found, the newest first."""

    traces: list[Trace]
    is_whole: bool


class Past:
    """What the cluster knows of tasks that have ended."""

    def __init__(self, client: Client, limits: Limits) -> None:
        self._client, self._limits = client, limits
        self.is_kept = False
        self.oldest_ms: int | None = None
        try:
            size = client.tasks.size()
        except AccessRefused:
            raise
        except Refused as error:
            limits.miss(f"Ended runs are not shown: {error}.")
            return
        self.is_kept, self.oldest_ms = size.keep_ms > 0, size.oldest_ms
        if not self.is_kept:
            limits.miss("Ended runs are not shown, because the history is switched off.")

    def runs(self, wanted: TaskFilter, most: int, *, tracebacks: bool = False) -> Runs:
        """Return the newest runs that meet a filter."""
        if not self.is_kept:
            return Runs([], False)
        found: list[Trace] = []
        ends = self._limits.search_ends()
        after: tuple[int, ...] | None = ()
        while after is not None and len(found) < most:
            step = self._step(wanted, after, min(STEP_ROWS, most - len(found)), tracebacks)
            found += map(trace_of_row, step.rows)
            after = step.next
            if after is not None and len(found) < most and time.monotonic() >= ends:
                self._limits.miss("There was no time to search the whole history.")
                break
        return Runs(found, after is None)

    def _step(
        self, wanted: TaskFilter, after: tuple[int, ...], limit: int, tracebacks: bool
    ) -> FoundTasks:
        value = self._client.call(
            lambda seq: SearchHistory(seq, wanted, after, limit, tracebacks), None
        )
        return msgspec.convert(value, FoundTasks)

    def gone_workers(self) -> list[GoneWorker]:
        """Return the workers that disconnected in the last day; none if the nodes are too old."""
        try:
            return self._client.tasks.gone_workers()
        except Refused:
            return []

    def results(self, task_ids: Sequence[str]) -> list[Trace]:
        """Return those of the first tasks whose end is in the result backend of RaftMQ."""
        found: list[Trace | None] = []
        ends = self._limits.search_ends()
        usable = [id for id in task_ids[:RESULTS_MAX] if is_key(RESULT_KEY + id)]
        for ids in parts(usable, RESULTS_AT_ONCE):
            values = self._client.results.get_many(RESULT_KEY + id for id in ids)
            found += map(trace_of_result, ids, values)
            if time.monotonic() >= ends:
                break
        return [each for each in found if each is not None]


def is_key(key: str) -> bool:
    """Whether the result store can have this key."""
    return len(key.encode()) <= KEY_BYTES_MAX
