"""Tests for the queue history of a real node, by CLI and HTTP."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from broker.server.queue_history_files import FOLDER
from tests.end_to_end.queries import raftmq
from tests.support.cluster import Cluster, eventually
from tests.support.queue_history import PEAK, add_past_week

pytestmark = pytest.mark.slow

HISTORY = "/queues/%2F/mail/history"


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1) as cluster:
        cluster.wait_ready()
        add_past_week(cluster, "mail")
        yield cluster


def get(cluster: Cluster, path: str, status: int = 200) -> Any:
    code, body = cluster.nodes[0].http(path, 10)
    assert code == status, body
    return json.loads(body)


def test_cli_and_http_show_same_week(single: Cluster) -> None:
    steps = raftmq(single, "queue", "history", "mail", "--since", "7d", "--until", "1d")["steps"]
    assert max(each["ready_max"] or 0 for each in steps) == PEAK
    assert {each["publish_rate"] for each in steps} <= {2, None}
    period = f"since={steps[1]['at_ms']}&until={steps[-1]['at_ms']}&step=6h"
    assert get(single, f"{HISTORY}?{period}")["steps"] == steps[1:-1]
    assert get(single, f"/history/queues?{period}")["steps"] == steps[1:-1]
    lines = raftmq(single, "queue", "totals", "--since", "7d", "--step", "1h", text=True)
    cells = [line.split()[3:] for line in lines.splitlines()]
    assert ["9000", "2h", "2.0", "1.0", "2.0", "1.0", "100%"] in cells
    assert ["-", "-", "-", "-", "-", "-", "0%"] in cells


@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("since=8d", "kept for 7 days"),
        ("since=2h&step=1m", "of 5m within the last day"),
        ("since=2d&step=15m", "else of 1h"),
        ("step=15s", "multiple of 10s"),
        ("step=soon", "not a valid duration"),
        ("since=2999-01-01", "in the future"),
        ("since=1h&until=2h", "after until"),
    ],
)
def test_invalid_period_is_rejected(single: Cluster, query: str, words: str) -> None:
    assert words in str(get(single, f"{HISTORY}?{query}", 400))


@pytest.mark.long
def test_sample_survives_killed_node(single: Cluster) -> None:
    def newest_sample() -> Any:
        steps = get(single, f"{HISTORY}?since=2m&step=10s")["steps"]
        return next((each for each in steps if each["ready_max"] == 1), None)

    (node,) = single.nodes
    sampled = eventually(newest_sample, 40, "a sample")
    eventually(lambda: (node.data_dir / FOLDER / f"10000-{sampled['at_ms']}").stat(), 5, "a file")
    single.kill(node)
    single.restart(node)
    single.wait_ready()
    assert newest_sample() == sampled
