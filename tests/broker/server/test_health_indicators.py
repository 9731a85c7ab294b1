"""Tests for a node's statistics of the last hour."""

import os
from contextlib import ExitStack

import pytest

from broker.server.health_indicators import (
    LEVELS,
    RECENT_ROWS,
    ROW_MS,
    ROWS,
    SUMS,
    RecentSamples,
    open_file_usage,
)
from tests.broker.three_nodes import ThreeNodes


def totals(count: int, level: int = 0) -> dict[str, int]:
    return dict.fromkeys(SUMS, count) | dict.fromkeys(LEVELS, level)


def test_history_keeps_one_hour_of_counter_deltas() -> None:
    history = RecentSamples()
    for row in range(ROWS + 5):
        history.complete_row(row * ROW_MS, totals(row * 7, row))
    assert history.newest == ROWS + 4
    assert history.recent_sum("commits", 2 * ROWS) == 7 * ROWS
    assert history.recent_sum("elections") == 7 * RECENT_ROWS
    assert history.growth("lock_waiters") == RECENT_ROWS - 1


def test_counts_during_gap_are_spread_over_missed_rows() -> None:
    history = RecentSamples()
    history.complete_row(ROW_MS, totals(10))
    history.complete_row(4 * ROW_MS, totals(18))
    assert [history.recent_sum("commits", rows) for rows in (1, 2, 3)] == [4, 6, 8]


def test_history_resets_when_clock_goes_backward() -> None:
    history = RecentSamples()
    for row in (5, 6, 7, 3, 4):
        assert history.is_due(row * ROW_MS)
        history.complete_row(row * ROW_MS, totals(row))
    assert (history.newest, history.recent_sum("commits")) == (4, 1)


def test_status_includes_limits_and_health_indicators() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(15_000 // 50)
    status = three_nodes.engines["n1"].status()
    assert status.limits["queues_max"] > 0
    assert status.signs.damaged_records == 0


@pytest.mark.slow
def test_leadership_transfer_is_not_counted_as_election() -> None:
    three_nodes = ThreeNodes()

    def signs() -> int:
        return sum(engine.status().signs.elections for engine in three_nodes.engines.values())

    three_nodes.run(25_000 // 50)
    before, leader = signs(), three_nodes.leader_of(0)
    heir = next(name for name in three_nodes.engines if name != leader)
    three_nodes.leader_replica(0).raft.transfer_leader(three_nodes.engines[heir].shards[0].raft.id)
    three_nodes.run_until(lambda: three_nodes.engines[heir].shards[0].in_service)
    three_nodes.run(25_000 // 50)
    assert signs() == before
    assert sum(engine.counters.handovers for engine in three_nodes.engines.values()) >= 1


def test_open_files_are_counted() -> None:
    before, most = open_file_usage()
    with ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(open(os.devnull))
        assert open_file_usage() == (before + 20, most)
