"""Tests for a node's copy of the queue history: coarsening, retention and the limit on queues."""

from broker.services.queues.history.tables import find_row, merge_tables, pack_table
from broker.services.queues.history.tiers import HistorySlice, HistoryTiers
from broker.wire.queue_history import SAMPLE_MS, QueueRow, QueueTable
from tests.broker.services.queues.history.samples import DAY_MS, HOUR_MS, read, row, sample


def test_coarse_steps_keep_peaks_and_count_every_sample_once() -> None:
    history = HistoryTiers(2)
    for at_ms in range(0, 2 * HOUR_MS + 7 * 60_000, SAMPLE_MS):
        history.add(sample(at_ms, 900, 501) if at_ms == 1_230_000 else sample(at_ms, 0, 1))
    first, second, unfinished = read(history, 0, 3 * HOUR_MS, HOUR_MS)
    assert first == QueueRow(360, 860, 0, 900, 9000, 501, 0)
    assert second == QueueRow(360, 360, 0, 0, 0, 1, 0)
    assert unfinished == QueueRow(42, 42, 0, 0, 0, 1, 0)
    assert [each.ready_max for each in read(history, 0, HOUR_MS, 900_000)] == [0, 900, 0, 0]


def test_gap_differs_from_idle_queue() -> None:
    history = HistoryTiers(2)
    history.add(sample(0))
    history.add(HistorySlice(10_000, (QueueTable(), QueueTable())))
    history.add(sample(30_000, 5))
    assert [each.samples for each in read(history, 0, 40_000, SAMPLE_MS)] == [1, 0, 0, 1]
    assert read(history, 0, 300_000, 300_000)[0].samples == 2


def test_each_resolution_expires_after_its_period() -> None:
    history = HistoryTiers(2)
    end_ms = 9 * DAY_MS
    for at_ms in range(0, end_ms, 300_000):
        history.add(sample(at_ms, 1))
    assert [len(tier.closed) for tier in history.tiers] == [13, 301, 176]
    week = read(history, end_ms - 7 * DAY_MS, end_ms, HOUR_MS)
    assert {each.samples for each in week} == {12}


def test_recording_continues_after_clock_is_set_back() -> None:
    history = HistoryTiers(2)
    for at_ms in (DAY_MS, DAY_MS + 10_000, 0, 10_000):
        history.add(sample(at_ms, 3))
    assert [each.start_ms for each in history.tiers[0].closed] == [0, 10_000]
    assert read(history, 0, HOUR_MS, HOUR_MS)[0].samples == 2


def test_clock_correction_across_full_hour_keeps_that_hour() -> None:
    history = HistoryTiers(2)
    before, after = range(0, HOUR_MS + 20_000, SAMPLE_MS), range(-20_000, 600_000, SAMPLE_MS)
    for at_ms in (*before, *(HOUR_MS + each for each in after)):
        history.add(sample(at_ms, 900 if at_ms == 60_000 else 1))
    hours = read(history, 0, 2 * HOUR_MS, HOUR_MS)
    assert [(each.samples, each.ready_max) for each in hours] == [(360, 900), (60, 1)]


def test_queues_beyond_limit_have_gap_and_busiest_are_kept() -> None:
    rows = {1: row(5), 2: row(published=9), 3: row(1)}
    assert [find_row(pack_table(rows, 1, 3), id)[0] for id in (1, 2, 3, 4)] == [1, 1, 1, 1]
    crowded = pack_table(rows, 1, 2)
    assert [find_row(crowded, id)[0] for id in (1, 2, 3, 4)] == [1, 1, 0, 0]
    merged = merge_tables(crowded, pack_table({3: row(2)}, 1, 2), 3)
    assert [find_row(merged, id)[0] for id in (1, 2, 3, 4)] == [2, 2, 1, 1]


def test_oversized_value_is_capped() -> None:
    assert find_row(pack_table({1: row(published=2**40)}, 1, 1), 1)[1] == 2**32 - 1
