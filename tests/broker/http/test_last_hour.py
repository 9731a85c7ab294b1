"""Tests for the overview's last hour, which is derived from the queue history."""

from pathlib import Path

import pytest

from broker import protocol as p
from broker.core.sessions.combined_status import GatheredStatus
from broker.http.overview import LastHour, last_hour
from broker.server.queue_history_files import QueueHistoryFiles
from broker.wire.queue_history import ClusterTotals
from tests.broker.three_nodes import ThreeNodes, hello

TICKS_OF_ROW = 200


def test_hour_has_gaps_but_omits_an_interval_that_is_still_being_collected() -> None:
    totals = {30_000: ClusterTotals(1, 2, 3, 4), 50_000: ClusterTotals(5, None, 7, 8)}
    expected = LastHour(
        ends_ms=60_000,
        row_s=10,
        published=[1, None, 5],
        delivered=[2, None, None],
        acked=[3, None, 7],
        ready=[4, None, 8],
    )
    assert last_hour(totals, 64_000) == last_hour(totals, 72_000) == expected
    assert last_hour(totals, 82_000).ready == [4, None, 8, None]
    assert last_hour(totals, 3_660_000).ready == [8] + [None] * 359
    assert last_hour({}, 72_000) == LastHour(ends_ms=60_000)


def seen_from(three_nodes: ThreeNodes, node: str) -> dict[int, int | None]:
    """Return the publish count of each chart interval, as served by the given node."""
    told: list[GatheredStatus] = []
    three_nodes.engines[node].gather("status", told.append)
    three_nodes.run_until(lambda: bool(told))
    hour = last_hour(told[0].known.totals, three_nodes.now_ms)
    newest = hour.ends_ms // 10_000
    return dict(
        zip(range(newest - len(hour.published) + 1, newest + 1), hour.published, strict=True)
    )


@pytest.mark.slow
def test_rolling_restart_preserves_chart_history(tmp_path: Path) -> None:
    def files_of(name: str) -> QueueHistoryFiles:
        (tmp_path / name).mkdir(exist_ok=True)
        history = three_nodes.engines[name].queue_history.history
        return QueueHistoryFiles(tmp_path / name, history, lambda: True)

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
        files_of(name).save(is_last=True)
        del three_nodes.engines[name]
        three_nodes.run(TICKS_OF_ROW)
        for other in three_nodes.engines:
            assert before.items() <= seen_from(three_nodes, other).items(), (
                f"{other} while {name} is gone"
            )
        three_nodes.start(name)
        if name != "n1":  # which has lost its files, and relies on its peers
            files_of(name).load(three_nodes.now_ms)
        three_nodes.run(3 * TICKS_OF_ROW)
        assert before.items() <= seen_from(three_nodes, name).items(), f"{name} has its past again"
