"""A single step of a history search, which scans one shard backward for a few milliseconds.

Deterministic code must not read a clock, so a step is limited by counting units of work instead.
One unit corresponds to about a microsecond.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.core.shard.shard import Shard
from broker.services.history.blocks import (
    BLOCK_ROWS,
    Summary,
    decode_causes,
    decode_open_rows,
    numbered_rows,
)
from broker.services.history.filters import RowFilter
from broker.services.history.machine import TaskMachine
from broker.services.history.summaries import SummaryCache, block_of
from broker.tasks.model.failure_causes import failure_of, hides_status
from broker.wire.key_runs import KeyRuns
from broker.wire.task_ends import FAILED, EndState
from broker.wire.tasks import EndedTask, FailureCause, TaskFilter, add_causes

UNITS_MAX: Final = 2500
ANSWER_BYTES: Final = 256 << 10
NEWEST: Final = (1 << 63) - 1
"""The cursor value that starts a search at the newest row."""


class HistoryQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `SearchHistory`, `ListFailures` and `CountKeyRuns`."""

    vhost: str
    filter: TaskFilter
    before: int  #: scan only rows with lower numbers
    limit: int = 0
    tracebacks: bool = False
    messages: bool = False
    fold: bool = False  #: see `ListFailures.fold`


class SearchStep(msgspec.Struct, array_like=True):
    """The result of one search step in one shard, with the position at which to resume."""

    rows: list[tuple[int, EndedTask]] = []  #: (row number, row), newest first
    causes: list[FailureCause] = []
    before: int = 0  #: cursor for the next step; 0 if the search is complete
    reached_ms: int = 0  #: upper bound on the time of the rows not yet scanned
    left: int = 0  #: number of rows not yet scanned


class Search:
    """Executes one search step in a shard that this node leads."""

    def __init__(
        self, shard: Shard, summaries: SummaryCache, question: HistoryQuestion, oldest_ms: int
    ) -> None:
        self._shard, self._summaries, self._question = shard, summaries, question
        self._history = history = shard.machine[TaskMachine].history
        self._sieve = sieve = RowFilter(question.vhost, question.filter, oldest_ms)
        self._units = 0
        states = set(question.filter.states)
        self._only_marked = question.filter.repeats or (bool(states) and states <= set(FAILED))
        self._lowest = history.first_since(sieve.since_ms)
        newer = bisect_left(history.oldest_ms, sieve.until_ms)
        end = history.firsts[newer] if newer < len(history.firsts) else history.next
        self._before = min(question.before, end)

    def rows(self) -> SearchStep:
        """Return the next batch of matching rows."""
        found: list[tuple[int, EndedTask]] = []
        size = 0
        for first, at in self._segments():
            for number, row in self._matching_rows(first, at):
                found.append((number, shown := self._strip_large_fields(row)))
                end = shown.end
                size += 200 + len(end.arguments) + len(end.message) + len(end.traceback)
                size += 0 if end.kept_message is None else len(end.kept_message.payload)
                self._units += 3
                if len(found) >= self._question.limit or size >= ANSWER_BYTES:
                    self._before = number
                    return self._step(SearchStep(rows=found), row.ended_ms)
        return self._step(SearchStep(rows=found))

    def causes(self) -> SearchStep:
        """Return the failure causes of the next batch of matching rows."""
        causes: dict[tuple[str, str], FailureCause] = {}
        for first, at in self._segments():
            add_causes(causes, self._failures(first, at))
        return self._step(SearchStep(causes=list(causes.values())))

    def key_runs(self) -> tuple[list[KeyRuns], SearchStep]:
        """Return the totals of the next batch of matching rows, by queue and fairness key."""
        totals: dict[tuple[str, str], KeyRuns] = {}
        for first, at in self._segments():
            for _, row in self._matching_rows(first, at):
                end = row.end
                total = totals.get((row.queue, end.key))
                if total is None:
                    total = totals[row.queue, end.key] = KeyRuns(row.queue, end.key)
                is_discarded = end.ran_us < 0 and end.state in (EndState.REVOKED, EndState.MERGED)
                total.runs += not is_discarded
                total.failed += end.state in FAILED
                total.revoked += end.state is EndState.REVOKED
                total.ran_us += max(0, end.ran_us)
                self._units += 1
        return list(totals.values()), self._step(SearchStep())

    def _segments(self) -> Iterator[tuple[int, int | None]]:
        """Yield the segments that may contain matching rows, until the step's budget is spent.

        A segment is (number of its first row, block index). The index is None for in-memory rows.
        """
        history, known, may_be_in = (
            self._history,
            self._summaries.known,
            self._sieve.may_match_block,
        )
        while self._before > history.first and self._units < UNITS_MAX:
            first = max(history.first, self._before - BLOCK_ROWS)
            yield first, None
            self._before = first
        at = bisect_left(history.firsts, self._before)
        while self._before > self._lowest and self._units < UNITS_MAX:
            at -= 1
            if self._only_marked and history.marks_of(at) == b"":
                self._units += 1
                self._before = history.firsts[at]
                continue
            summary = known.get(history.ids[at]) or self._read_summary(at)
            self._units += 2 + len(summary.kinds) // 16 + len(summary.prints) // 4096
            self._units += len(self._sieve.any_of) * (1 + len(summary.prints) // 4096)
            if self._sieve.roots:
                self._units += self._sieve.roots.units(summary)
            if not summary.prints and self._sieve.needs_prints and may_be_in(summary):
                summary = self._read_summary(at)
            if may_be_in(summary):
                yield history.firsts[at], at
            self._before = history.firsts[at]

    def _read_summary(self, at: int) -> Summary:
        id = self._history.ids[at]
        block = block_of(self._shard, id)
        self._units += 50 + len(block.value) // 1024
        is_new = id not in self._summaries.known
        summary = self._summaries.add(id, block)
        self._units += len(summary.kinds) if is_new else 0
        return summary

    def _matching_rows(self, first: int, at: int | None) -> Iterator[tuple[int, EndedTask]]:
        """Yield (row number, row) for the matching rows of a segment, newest first."""
        history, takes = self._history, self._sieve.matches
        if at is None:
            opened = history.rows[first - history.first : self._before - history.first]
            id = self._sieve.encoded_id  # most searches are for an ID, which few rows have
            having = {number: row for number, row in enumerate(opened, first) if id in row[3]}
            rows = list(zip(having, decode_open_rows(having.values()), strict=True))
        else:
            marks = history.marks_of(at) if self._only_marked else None
            rows = numbered_rows(block_of(self._shard, history.ids[at]), marks)
        self._units += 500 + 2 * len(rows)
        for number, row in reversed(rows):
            if number < self._before and takes(row):
                yield number, row

    def _failures(self, first: int, at: int | None) -> list[FailureCause]:
        sieve, history, wanted = self._sieve, self._history, self._question.filter
        if (
            at is None
            or sieve.needs_rows
            or not set(wanted.states) <= set(FAILED)
            or not sieve.since_ms <= history.oldest_ms[at] <= history.newest_ms[at] < sieve.until_ms
            or self._before < (history.firsts[at + 1 : at + 2] or [history.first])[0]
        ):
            return self._failures_in_rows(first, at)
        fold = self._question.fold and not wanted.cause
        packed, units = self._summaries.causes(self._shard, history.ids[at], fold=fold)
        listed = decode_causes(packed) if packed else []
        self._units += units + 6 * len(listed)
        failures = [each for kind, each in listed if sieve.matches_kind(kind)]
        if any(map(hides_status, failures)):
            return self._failures_in_rows(first, at)
        return [each for each in failures if sieve.matches_cause(each.cause)]

    def _failures_in_rows(self, first: int, at: int | None) -> list[FailureCause]:
        failures = [failure_of(row) for _, row in self._matching_rows(first, at)]
        self._units += 10 * len(failures)
        return failures

    def _strip_large_fields(self, row: EndedTask) -> EndedTask:
        """Strip a row's traceback and message payload unless the query requested them.

        Its hashes are always removed, because a client could use them to guess words offline.
        """
        end, question = row.end, self._question
        if not question.tracebacks:
            end.traceback = ""
        end.kept = end.kept_message
        if end.kept is not None and not question.messages:
            end.kept = replace(end.kept, payload=b"")
        return row

    def _step(self, step: SearchStep, reached_ms: int | None = None) -> SearchStep:
        history, before = self._history, self._before
        if before > self._lowest:
            if reached_ms is None and before > history.first:
                reached_ms = history.rows[before - 1 - history.first][0]
            elif reached_ms is None:
                reached_ms = history.newest_ms[bisect_left(history.firsts, before) - 1]
            step.before, step.reached_ms, step.left = before, reached_ms, before - self._lowest
        return step
