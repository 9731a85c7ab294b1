"""Tests for changing the replication factor of a running cluster."""

import msgspec
import pytest

from broker.core.cluster.members.changes import OK
from broker.core.metadata.nodes import Members, MembersState
from broker.errors import Code
from broker.wire.commands import ReplicasSet, StandInsSet
from tests.broker.core.cluster.membership import ask
from tests.broker.core.cluster.rebuilding import start_rebuild
from tests.broker.core.cluster.spare_nodes import SpareNodes


def refusal(nodes, count):
    code, text = nodes.set_replicas(count)
    assert code == Code.PRECONDITION_FAILED, text
    return text


def stuck_raise():
    """Return a cluster in which a node has died on the way from three replicas to five."""
    nodes = SpareNodes()
    nodes.held_back = {nodes.spares[1]}
    assert nodes.set_replicas(5)[0] == OK
    assert "replicas are moving" in nodes.set_replicas(5)[1]
    assert "another change is in progress" in refusal(nodes, 3)
    nodes.stop(nodes.spares[1])
    nodes.run_until(lambda: nodes.voters() == set(nodes.engines))
    return nodes


@pytest.mark.slow
def test_five_replicas_tolerate_two_failures_and_three_return_to_their_nodes():
    nodes = SpareNodes()
    assert nodes.set_replicas(5)[0] == OK
    nodes.wait_for_voters(*nodes.engines)
    nodes.stop(*nodes.home[:2])
    assert nodes.publish() == 2
    nodes.run_for(3)
    assert "shard 1 would have no majority" in refusal(nodes, 3)
    for name in nodes.home[:2]:
        nodes.start(name)
    nodes.run_until(lambda: nodes.set_replicas(3)[0] == OK)
    nodes.run_until(lambda: nodes.holders() == set(nodes.home))
    assert nodes.publish() == 3


def test_factor_that_the_nodes_cannot_hold_is_rejected():
    nodes = SpareNodes(4)
    (spare,) = nodes.spares
    assert nodes.set_replicas(3) == (OK, "the replication factor is 3")
    assert {nodes.set_replicas(count)[0] for count in (-1, 0, 65)} == {Code.INVALID_ARGUMENT}
    assert "add nodes first" in refusal(nodes, 5)
    nodes.outgrow(spare)
    assert f"{spare} needs 5.3 MiB of free disk space" in refusal(nodes, 4)
    del nodes.view.placement.shard_sizes[1]
    assert "size of shard 1 is not known" in ask(nodes, "replicas", "", at="n1", replicas=4)[1]
    nodes.stop(spare)
    nodes.run_for(4)
    assert f"{spare} is unavailable" in refusal(nodes, 4)


@pytest.mark.slow
def test_raise_that_waits_for_a_dead_node_can_be_undone():
    nodes = stuck_raise()
    assert nodes.set_replicas(3)[0] == OK
    nodes.wait_for_voters(*nodes.home)


@pytest.mark.slow
def test_rebuilt_node_votes_while_a_raise_waits_for_a_dead_node():
    nodes = stuck_raise()
    start_rebuild(nodes, nodes.home[0])
    running = {engine._cluster.raft_id for engine in nodes.engines.values()}
    nodes.run_until(lambda: set(nodes.view.placement.replica_sets[1].voters) == running)


def test_outdated_commands_are_ignored_and_the_others_survive_a_checkpoint():
    members, loaded, rows = Members(), Members(), ((1, "n1", "n4"),)
    for version, factor in enumerate([5, 3, 5]):
        members.set_replicas(ReplicasSet(version, factor))
    members.set_stand_ins(StandInsSet(3, rows))
    members.set_stand_ins(StandInsSet(3, ()))
    members.set_replicas(ReplicasSet(3, 4))
    loaded.load(msgspec.msgpack.decode(msgspec.msgpack.encode(members.state()), type=MembersState))
    assert (loaded.version, loaded.factors, loaded.stand_ins) == (4, (3, 5), rows)
