"""Tests for operator control of leadership: draining nodes and transferring shards."""

import pytest

from broker import protocol as p
from broker.core.cluster.leadership import BALANCE_AFTER_MS
from broker.core.cluster.members.changes import OK
from tests.broker.core.cluster.membership import (
    SHARDS,
    ask,
    choose,
    is_settled,
    led_by,
    promote,
    settled,
    spread,
    start_new,
)
from tests.broker.three_nodes import hello


def test_drained_node_leads_no_shards_until_undrained_even_after_restart() -> None:
    three_nodes = settled(SHARDS)
    three_nodes.run_until(lambda: spread(three_nodes) == [2, 2, 2])
    three_nodes.send(hello())
    assert choose(three_nodes, "drain", "n1")[0] == OK
    three_nodes.told = []
    three_nodes.run(40)
    assert spread(three_nodes) == [0, 3, 3]
    beats = [answer.nearer for answer in three_nodes.told if isinstance(answer, p.Beat)]
    assert beats[-1] in [three_nodes.configs[name].client_address for name in ("n2", "n3")]

    three_nodes.start("n1")
    three_nodes.run(2 * BALANCE_AFTER_MS // three_nodes.configs["n1"].tick_ms)
    assert led_by(three_nodes, "n1") == set()
    assert len(three_nodes.engines["n1"].shards) == SHARDS, "its replicas stay"

    for _ in range(2):  # The command is idempotent.
        assert choose(three_nodes, "undrain", "n1")[0] == OK
    three_nodes.run_until(lambda: spread(three_nodes) == [2, 2, 2])


@pytest.mark.slow
def test_drained_node_leads_when_no_other_node_can() -> None:
    three_nodes = settled(SHARDS)
    choose(three_nodes, "drain", "n1")
    assert choose(three_nodes, "drain", "n2")[0] == OK
    code, text = choose(three_nodes, "drain", "n3")
    assert code != OK
    assert "no other node can lead shard 0" in text
    three_nodes.run(20)
    assert led_by(three_nodes, "n3") == set(range(SHARDS))
    three_nodes.engines.pop("n3")
    three_nodes.run(200)
    assert led_by(three_nodes, "n1") | led_by(three_nodes, "n2") == set(range(SHARDS))


@pytest.mark.slow
def test_replicas_can_move_off_node_when_all_other_nodes_are_drained() -> None:
    """The node must first transfer leadership to a drained node, which must keep it."""
    three_nodes = settled(SHARDS)
    choose(three_nodes, "drain", "n2")
    choose(three_nodes, "drain", "n3")
    three_nodes.run_until(lambda: spread(three_nodes) == [SHARDS, 0, 0])
    assert ask(three_nodes, "add", "n4", 4)[0] == OK
    start_new(three_nodes, "n4", 4)
    promote(three_nodes, "n4")
    three_nodes.run_until(lambda: is_settled(three_nodes))
    three_nodes.run(2 * BALANCE_AFTER_MS // three_nodes.configs["n1"].tick_ms)
    assert led_by(three_nodes, "n2") | led_by(three_nodes, "n3") == set()


@pytest.mark.slow
def test_transferred_shard_keeps_its_leader_until_rebalance() -> None:
    three_nodes = settled(3)
    assert choose(three_nodes, "transfer", "n2")[0] == OK  # all shards
    assert choose(three_nodes, "transfer", "n3", 1)[0] == OK
    three_nodes.run_until(
        lambda: (led_by(three_nodes, "n2"), led_by(three_nodes, "n3")) == ({0, 2}, {1})
    )
    three_nodes.run(2 * BALANCE_AFTER_MS // three_nodes.configs["n1"].tick_ms)
    assert led_by(three_nodes, "n2") == {0, 2}
    assert choose(three_nodes, "rebalance", "")[0] == OK
    three_nodes.run_until(lambda: spread(three_nodes) == [1, 1, 1])


@pytest.mark.parametrize(
    ("kind", "name", "shards", "why"),
    [
        ("drain", "n9", (), "node n9 not found; the cluster's nodes are n1, n2, n3"),
        ("transfer", "n2", (99,), "n2 is not a voter of shard 99"),
    ],
)
def test_invalid_drain_or_transfer_is_rejected(
    kind: str, name: str, shards: tuple[int, ...], why: str
) -> None:
    code, text = choose(settled(), kind, name, *shards)
    assert code != OK
    assert why in text
