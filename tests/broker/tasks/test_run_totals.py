"""Tests for the cache behind the task list's counts of failed and succeeded runs."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from broker.client.tasks.calls import Tasks
from broker.tasks.task_list import run_totals
from broker.tasks.task_list.run_totals import RunTotals, SliceCache
from broker.wire.task_counts import TaskCounts, pack_page
from broker.wire.task_ends import EndState
from broker.wire.tasks import COARSE_MS, DAY_MS, FoundSlices

WEEK = 7 * DAY_MS // COARSE_MS + 2
"""Number of slices that a node returns for a week, including the open and the oldest one."""


class Statistics(Tasks):
    """Serves a week of statistics, in which each slice has one failed and three succeeded runs."""

    def __init__(self) -> None:
        self.now_ms, self.slices_read = 100 * DAY_MS, 0
        self.cache = SliceCache(COARSE_MS)
        pay, mail = TaskCounts(), TaskCounts()
        pay.states[EndState.LOST] = pay.states[EndState.SUCCESS] = pay.states[EndState.RETRY] = 1
        mail.states[EndState.SUCCESS] = 2
        self._counts = msgspec.msgpack.encode({"pay": pay, "mail": mail})

    def read_slices_step(
        self, slice_ms: int, since_ms: int, after: Sequence[int], **_: Any
    ) -> FoundSlices:
        newest_ms = after[0] if after else self.now_ms
        starts = range(newest_ms, since_ms - 1, -slice_ms)
        self.slices_read += len(starts[:100])
        # As on a node, a page may include slices from before `since_ms`.
        pages = [
            pack_page((start_ms - at * slice_ms, self._counts) for at in range(50))
            for start_ms in starts[:100:50]
        ]
        return FoundSlices(pages, tuple(starts[100:101]) or None, self.now_ms)

    def totals(
        self,
        period: tuple[int, int] = (0, 0),
        selects: Callable[[str], bool] | None = None,
        within_s: float = math.inf,
    ) -> RunTotals:
        return self.cache.totals(self, period, selects, within_s)


@pytest.fixture
def statistics(monkeypatch: pytest.MonkeyPatch) -> Statistics:
    statistics = Statistics()
    monkeypatch.setattr(run_totals, "now_ms", lambda: statistics.now_ms)
    return statistics


def test_later_requests_read_only_new_slices(statistics: Statistics) -> None:
    assert statistics.totals((statistics.now_ms - DAY_MS, 0)) == (289, 3 * 289, True)
    assert statistics.totals() == (WEEK, 3 * WEEK, True)
    for _ in range(3):
        statistics.now_ms, statistics.slices_read = statistics.now_ms + COARSE_MS, 0
        assert statistics.totals() == (WEEK, 3 * WEEK, True)
        assert statistics.totals(selects="mail".__eq__) == (0, 2 * WEEK, True)
        period = statistics.now_ms - 2 * DAY_MS, statistics.now_ms - DAY_MS
        assert statistics.totals(period) == (288, 3 * 288, True)
        assert statistics.slices_read < 10
    assert statistics.cache.size <= 2 * WEEK
    statistics.now_ms += 30 * DAY_MS
    assert statistics.totals() == (WEEK, 3 * WEEK, True)


def test_oversized_cache_keeps_exact_sums_of_all_names(
    statistics: Statistics, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_totals, "CACHED_MAX", 3000)
    assert statistics.totals() == (WEEK, 3 * WEEK, True)
    statistics.slices_read = 0
    assert statistics.totals() == (WEEK, 3 * WEEK, True)
    assert statistics.cache.size <= WEEK and statistics.slices_read < 10


def test_totals_are_lower_bounds_until_short_requests_have_read_all(statistics: Statistics) -> None:
    for number in range(30):
        totals = statistics.totals(within_s=0.0)
        assert not totals.is_complete and totals.failed < WEEK
        statistics.now_ms += COARSE_MS * (number % 10 == 0)
    assert totals.failed > 100
    assert statistics.totals() == (WEEK, 3 * WEEK, True)
