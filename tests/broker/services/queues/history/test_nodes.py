"""Tests for the queue history on a three-node cluster with virtual time."""

from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.wire.commands import Outcome
from broker.wire.queue_history import SAMPLE_MS, ClusterTotals, QueueHistory, QueueStep
from tests.broker.services.queues.clusters import ClusterClient
from tests.broker.three_nodes import hello


@pytest.fixture
def asked() -> ClusterClient:
    """A cluster with two shards for queues, 15 seconds after its start."""
    asked = ClusterClient(shards=3, audit_ms=0)
    asked.ask(p.DeclareQueue, "q")
    run_to(asked, 15)
    return asked


def run_to(asked: ClusterClient, second: int) -> None:
    nodes = asked.three_nodes
    while nodes.now_ms < 1000 * second:
        nodes.run(20 - nodes.now_ms % 1000 // 50)
        asked.seq += 1
        nodes.send(p.Describe(asked.seq, {}))  # keeps the session alive


def publish(asked: ClusterClient, count: int, queue: str = "q") -> None:
    for _ in range(count):
        assert asked.ask(p.Publish, "", queue, True, 0, None, b"") is None


def steps(asked: ClusterClient, queue: str | None, step_ms: int = SAMPLE_MS) -> list[QueueStep]:
    return msgspec.convert(asked.ask(p.ReadQueueHistory, queue, 0, 0, step_ms), QueueHistory).steps


def depths(asked: ClusterClient, queue: str | None = "q") -> list[int | None]:
    return [each.ready_max for each in steps(asked, queue)]


@pytest.mark.slow
def test_history_has_depth_age_and_rates(asked: ClusterClient) -> None:
    publish(asked, 30)
    run_to(asked, 25)
    for _ in range(10):
        asked.seq += 1
        (got,) = asked.three_nodes.send(p.FetchMessage(asked.seq, "q"))
        assert isinstance(got, p.Fetched)
        asked.ask(p.SettleMessages, got.shard, got.queue, int(Outcome.ACK), (got.id,))
    run_to(asked, 45)
    startup, *sampled = steps(asked, "q")
    assert startup == QueueStep(0)
    assert [(each.ready_max, each.publish_rate, each.ack_rate) for each in sampled] == [
        (30, 3, 0),
        (20, 0, 1),
        (20, 0, 0),
    ]
    assert [each.oldest_age_max_s for each in sampled] == pytest.approx([5, 15, 25], abs=1.1)
    (whole,) = steps(asked, "q", 3_600_000)
    assert whole == QueueStep(0, 0.75, 30, sampled[-1].oldest_age_max_s, 1, 0.333333, 3, 1)
    asked.seq += 1
    asked.three_nodes.send(p.FetchMessage(asked.seq, "q"))
    run_to(asked, 55)
    gathered: list[Any] = []
    asked.three_nodes.engines["n2"].gather("status", gathered.append)
    asked.three_nodes.run_until(lambda: bool(gathered))
    assert gathered[0].known.totals == {
        10_000: ClusterTotals(30, 0, 0, 30),
        20_000: ClusterTotals(0, 10, 10, 20),
        30_000: ClusterTotals(0, 0, 0, 20),
        40_000: ClusterTotals(0, 1, 0, 19),
    }


@pytest.mark.slow
def test_history_survives_leader_change_and_loss_of_a_copy(asked: ClusterClient) -> None:
    nodes = asked.three_nodes
    name = next(each for each in "abcdefgh" if _leader_of(asked, each) != "n1")
    publish(asked, 4, name)
    run_to(asked, 25)
    del nodes.engines[_leader_of(asked, name)]
    run_to(asked, 45)
    assert depths(asked, name) == depths(asked, None) == [None, 4, None, 4]
    nodes.start("n1")  # without its copy, which the remaining node makes up for
    nodes.run_until(lambda: nodes.engines["n1"].readiness()[0])
    nodes.send(hello())
    assert depths(asked, name)[:4] == [None, 4, None, 4]


def _leader_of(asked: ClusterClient, name: str) -> str:
    asked.ask(p.DeclareQueue, name)
    return asked.three_nodes.leader_of(asked.show(name)["shard"])


@pytest.mark.slow
def test_totals_keep_deleted_queues_and_omit_temporary_ones(asked: ClusterClient) -> None:
    for name in "abcd":
        asked.ask(p.DeclareQueue, name)
        publish(asked, 2, name)
    assert {asked.show(name)["shard"] for name in "abcd"} == {1, 2}
    asked.ask(lambda seq: p.DeclareQueue(seq, "reply", durable=False, auto_delete=True))
    asked.ask(lambda seq: p.DeclareQueue(seq, "events", exclusive=True))
    publish(asked, 5, "reply")
    publish(asked, 5, "events")
    run_to(asked, 25)
    assert depths(asked, "a") == [None, 2]
    asked.ask(p.DeleteQueue, "a")
    assert asked.ask(p.ReadQueueHistory, "a", 0, 0, SAMPLE_MS)[0] == Code.NOT_FOUND
    asked.ask(p.DeclareQueue, "a")
    run_to(asked, 35)
    assert depths(asked, "a") == [None, 0, 0]
    assert depths(asked, None) == [None, 8, 6]
    for name in ("reply", "events"):
        code, text = asked.ask(p.ReadQueueHistory, name, 0, 0, SAMPLE_MS)
        assert code == Code.PRECONDITION_FAILED and "is temporary" in text
    asked.three_nodes.lose("n1", b"client")
    asked.three_nodes.send(msgspec.structs.replace(hello(), vhost="other", token=b"b" * 16))
    assert depths(asked, None) == [None, 0, 0]


def test_invalid_request_is_rejected(asked: ClusterClient) -> None:
    def ask(since_ms: int, step_ms: int) -> Any:
        return asked.ask(p.ReadQueueHistory, "q", since_ms, 0, step_ms)

    for words, (code, text) in {
        "since_ms -1": ask(-1, SAMPLE_MS),
        "step_ms 0": ask(0, 0),
        "multiple of 10000": ask(0, 15_000),
    }.items():
        assert code == Code.INVALID_ARGUMENT and words in text
    asked.three_nodes.clocks = dict.fromkeys(asked.three_nodes.engines, 4_000_000)
    run_to(asked, 20)
    assert len(ask(SAMPLE_MS, SAMPLE_MS)["steps"]) == 400
    assert "has 401 steps" in ask(0, SAMPLE_MS)[1]
