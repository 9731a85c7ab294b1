"""Tests that replicas are spread across the zones that the nodes report."""

import dataclasses

import pytest

from broker.config import raft_id
from broker.core.cluster.members.changes import OK
from tests.broker.core.cluster.membership import ask, promote, settled, start_new
from tests.broker.three_nodes import ThreeNodes

pytestmark = pytest.mark.slow

SHARDS = 8


def set_zones(three_nodes: ThreeNodes, **zones: str) -> None:
    """Set the zones of the named nodes, as if they had been started with them."""
    for name, zone in zones.items():
        cluster = three_nodes.engines[name]._cluster
        cluster.head = dataclasses.replace(cluster.head, zone=zone)


def voters(three_nodes: ThreeNodes) -> list[set[str]]:
    """Return the voting nodes of each shard except shard 0."""
    names = {raft_id(name): name for name in three_nodes.engines}
    shards = [shard for engine in three_nodes.engines.values() for shard in engine.shards.values()]
    led = {shard.number: shard for shard in shards if shard.in_service}
    return [{names[id] for id in led[n].raft.membership.voters} for n in range(1, SHARDS)]


def is_settled(three_nodes: ThreeNodes) -> bool:
    return all(engine.members().settled for engine in three_nodes.engines.values())


def test_replicas_spread_across_zones_once_all_members_report_one() -> None:
    three_nodes = settled(SHARDS)
    ask(three_nodes, "add", "n4", 4)
    new = start_new(three_nodes, "n4", 4)
    three_nodes.run_until(lambda: new.shards[0].applied > 0)
    promote(three_nodes, "n4")
    three_nodes.run_until(lambda: is_settled(three_nodes))
    assert any({"n1", "n2"} <= each for each in voters(three_nodes))

    before, version = voters(three_nodes), three_nodes.engines["n1"].members().version
    set_zones(three_nodes, n1="a", n2="a", n3="b")
    three_nodes.run(100)
    assert (voters(three_nodes), three_nodes.engines["n1"].members().version) == (before, version)

    set_zones(three_nodes, n4="c")
    three_nodes.run_until(
        lambda: three_nodes.engines["n1"].members().version > version and is_settled(three_nodes)
    )
    assert all(len(each) == 3 and not {"n1", "n2"} <= each for each in voters(three_nodes))
    assert {node.node: node.zone for node in three_nodes.engines["n2"].members().nodes} == {
        "n1": "a",
        "n2": "a",
        "n3": "b",
        "n4": "c",
    }

    set_zones(three_nodes, n1="")  # Restarting without the option moves nothing.
    three_nodes.run(100)
    assert three_nodes.engines["n1"].members().version == version + 1
    assert ask(three_nodes, "remove", "n4")[0] == OK
