"""Tests for the last-hour chart, which sums data from nodes that may have restarted."""

from __future__ import annotations

import pytest

from broker import protocol as p
from broker.http.last_hour import last_hour
from broker.sessions.combined_status import GatheredStatus
from broker.wire.status import Hour
from tests.broker.three_nodes import ThreeNodes, hello

TICKS_OF_ROW = 200


def hour(newest: int, *counts: int, boot: int = 0) -> Hour:
    return Hour(newest, *[list(counts)] * 4, boot)


def test_chart_sums_node_samples_and_leaves_gaps_where_data_is_missing() -> None:
    seen = last_hour({"n1": hour(9, 1, 2, 3), "n2": hour(8, 10, 20, 30), "n3": Hour()}, {})
    assert seen is not None
    assert (seen.ends_ms, seen.published) == (80_000, [10, 21, 32])
    late = last_hour({"n1": hour(9, 1), "n2": hour(5, 7)}, {})
    assert late is not None
    assert late.ready == [7, None, None, None, 1]
    assert last_hour({"n3": Hour()}, {}) is None


def test_node_restart_leaves_gap_only_for_unreported_samples() -> None:
    others = {"n1": hour(9, *[5] * 8, boot=1), "n2": hour(9, 3, 3, boot=4)}
    seen = last_hour(others, {2: hour(5, 3, 3, 3, 3, boot=2)})
    assert seen is not None
    assert seen.published == [8, 8, 8, 8, None, None, 8, 8]
    # A node that responds although its peers consider it stopped is counted only once.
    again = last_hour(others, {4: hour(8, 3, boot=4)})
    assert again is not None
    assert again.published == [5] * 6 + [8] * 2


def seen_from(three_nodes: ThreeNodes, node: str) -> dict[int, int | None]:
    """Return the publish count of each chart interval, as served by the given node."""
    told: list[GatheredStatus] = []
    three_nodes.engines[node].gather("status", told.append)
    three_nodes.run_until(lambda: bool(told))
    hour = last_hour(told[0].known.hours, told[0].known.ended)
    assert hour is not None
    newest = hour.ends_ms // 10_000
    return dict(
        zip(range(newest - len(hour.published) + 1, newest + 1), hour.published, strict=True)
    )


@pytest.mark.slow
def test_rolling_restart_preserves_chart_history() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    for seq in range(2, 60):
        three_nodes.send(p.Publish(seq, "", "q", False, 0, None, b"x"))
        three_nodes.run(TICKS_OF_ROW // 8)
    three_nodes.run(2 * TICKS_OF_ROW)
    before = seen_from(three_nodes, "n1")
    assert sum(filter(None, before.values())) > 40
    for name in ("n2", "n3", "n1"):
        three_nodes.run(TICKS_OF_ROW)  # peers poll once per interval
        del three_nodes.engines[name]
        three_nodes.run(TICKS_OF_ROW)
        for other in three_nodes.engines:
            assert before.items() <= seen_from(three_nodes, other).items(), (
                f"{other} while {name} is gone"
            )
        three_nodes.start(name)
        three_nodes.run(3 * TICKS_OF_ROW)
        assert before.items() <= seen_from(three_nodes, name).items(), f"{name} has its past again"
