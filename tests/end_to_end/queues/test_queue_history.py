"""Tests for the queue history of a real node, by CLI and HTTP."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from broker.actions.queue_history import ShowQueueHistory
from broker.client import Client, Content
from broker.server.queue_history_files import QueueHistoryFiles
from broker.services.queues.history.tiers import TOTALS, HistoryTiers
from tests.end_to_end.queries import raftmq
from tests.support.cluster import Cluster, ClusterNode, eventually
from tests.support.queue_history import PEAK, add_past_week

pytestmark = pytest.mark.slow

HISTORY = "/queues/%2F/mail/history"


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1) as cluster:
        cluster.wait_settled()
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


def test_table_omits_intervals_before_first_sample(single: Cluster) -> None:
    action = ShowQueueHistory(name="mail", since="7d")
    with Client(single.url) as client:
        answer = action.act(client)
    steps = [replace(each, coverage=at % 2) for at, each in enumerate(answer.steps[:4])]
    _header, *rows, note = action.text(replace(answer, steps=steps)).splitlines()
    assert [row.split()[-1] for row in rows] == ["100%", "0%", "100%"]
    assert note == f"No samples in this period before {rows[0][:23]}."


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


FAST_CLOCK = """
import runpy, time
from broker.server import node
start = time.time()
node._unix_ms = lambda: int(1000 * (start - 1200 + 5 * (time.time() - start)))
runpy.run_module("broker.cli", run_name="__main__")
"""


class FastCluster(Cluster):
    """A node whose wall clock starts 20 minutes ago and runs five times as fast."""

    is_fast = True

    def arguments(self, node: ClusterNode) -> list[str]:
        python, *words = super().arguments(node)
        return [python, "-c", FAST_CLOCK, *words[2:]] if self.is_fast else [python, *words]


def test_sample_survives_killed_node_but_not_new_cluster_in_its_directory(tmp_path: Path) -> None:
    def depths() -> set[int | None]:
        return {each["ready_max"] for each in get(cluster, f"{HISTORY}?since=30m")["steps"]}

    def is_saved() -> bool:
        history = HistoryTiers(cluster.shards)
        QueueHistoryFiles(node.data_dir, history, lambda: True).load(1 << 53)
        return any(each.tables[TOTALS].rows for each in history.tiers[0].closed)

    with FastCluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("mail")
            client.publish(Content({}, {}, b""), routing_key="mail")
        eventually(is_saved, 40, "a saved sample")
        cluster.kill(node)
        cluster.is_fast = False
        cluster.restart(node)
        cluster.wait_ready()
        assert 1 in depths()

        cluster.kill(node)
        for name in ("data.mdb", "journal"):
            (node.data_dir / name).unlink()
        cluster.restart(node)
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.declare_queue("mail")
        assert 1 not in depths()
