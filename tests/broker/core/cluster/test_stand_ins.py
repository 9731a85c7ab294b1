"""Tests for recreating the replicas of an absent node on spare nodes."""

import dataclasses

import pytest

from broker.core.cluster.members.changes import OK
from broker.wire.commands import StandInsSet, encode
from broker.wire.peers import Cause
from broker.wire.placement import with_stand_ins
from tests.broker.core.cluster.membership import ask, is_settled, leader
from tests.broker.core.cluster.rebuilding import start_rebuild
from tests.broker.core.cluster.spare_nodes import SpareNodes

pytestmark = pytest.mark.slow

SILENT_S, STEADY_S, ABSENT_S = 3, 5, 10
LONG_S = SILENT_S + ABSENT_S + 2


@pytest.fixture(autouse=True)
def short_steady_time(monkeypatch):
    monkeypatch.setattr("broker.core.cluster.members.absences.STEADY_MS", 1000 * STEADY_S)


def started(count=5, **settings):
    return SpareNodes(count, absent_ms=1000 * ABSENT_S, **settings)


def replaced(count=5, *, can_copy=True):
    """Return a cluster, its absent node and that node's spare."""
    nodes = started(count)
    absent, spare = nodes.home[0], nodes.spares[0]
    nodes.held_back = set() if can_copy else {spare}
    nodes.stop(absent)
    nodes.run_until(nodes.repairs)
    assert nodes.rows == [(1, absent, spare)]
    if can_copy:
        nodes.wait_for_voters(spare, *nodes.home[1:])
    return nodes, absent, spare


def test_rows_chain_and_outdated_ones_have_no_effect():
    chain = [(1, "a", "d"), (1, "d", "e")]
    outdated = [(1, "a", "f"), (1, "b", "a"), (1, "b", "c"), (1, "b", "x")]
    assert with_stand_ins("abc", chain + outdated, "abcdef") == (list("ebc"), chain)


def test_spare_takes_over_so_that_a_second_failure_is_tolerated():
    nodes, absent, spare = replaced()
    assert nodes.audited[-1].what == {"node": absent, "shards": [1], "spares": [spare]}
    assert absent in nodes.voters(0)
    nodes.stop(nodes.home[1])
    assert nodes.publish() == 2


def test_delay_is_kept_across_a_change_of_leader():
    nodes = started()
    nodes.run_for(STEADY_S)
    first = leader(nodes)
    nodes.stop(next(name for name in nodes.home if name != first))
    nodes.run_for(SILENT_S + 3)
    assert ask(nodes, "drain", first, at=first)[0] == OK
    nodes.run_for(ABSENT_S - 4)
    assert leader(nodes) != first
    assert not nodes.rows
    nodes.run_for(2)
    assert nodes.rows


def test_returning_node_keeps_its_storage_and_gets_its_replicas_back():
    nodes, absent, _ = replaced(4)
    storage = nodes.disks[absent].storages[1]
    nodes.start(absent)
    nodes.run_for(STEADY_S - 1)
    assert nodes.rows
    nodes.wait_for_voters(*nodes.home)
    nodes.run_until(lambda: nodes.holders() == set(nodes.home))
    assert nodes.disks[absent].storages[1] is storage
    assert nodes.repairs() == [("recreate replicas", absent), ("return replicas", absent)]


def test_wiped_node_gets_its_replicas_back_once_it_has_caught_up():
    nodes, absent, _ = replaced(4)
    nodes.held_back = {absent}
    start_rebuild(nodes, absent)
    nodes.run_for(STEADY_S + 4)
    assert nodes.rows
    nodes.held_back.clear()
    nodes.wait_for_voters(*nodes.home)
    assert nodes.publish() == 2


def test_full_node_is_replaced_until_it_has_space():
    nodes = started(4)
    nodes.leave_free(nodes.home[0], 0.9)
    nodes.wait_for_voters(*nodes.spares, *nodes.home[1:])
    nodes.leave_free(nodes.home[0], 9)
    nodes.wait_for_voters(*nodes.home)


def test_node_in_a_crash_loop_is_replaced():
    nodes = started(4)
    for _ in range(3):
        nodes.stop(nodes.home[0])
        nodes.run_for(SILENT_S + 2)
        nodes.start(nodes.home[0])
        nodes.run_for(0.5)
    assert nodes.repairs() == [("recreate replicas", nodes.home[0])]


def test_time_without_a_majority_does_not_count_as_absence():
    nodes = started(4)
    nodes.stop(*nodes.home[:2])
    nodes.run_for(LONG_S)
    nodes.start(nodes.home[1])
    nodes.run_for(ABSENT_S - 1)
    assert not nodes.rows


def test_spare_in_the_zone_of_another_voter_is_not_used():
    nodes = started(4)
    for engine, zone in zip(nodes.engines.values(), "aabc", strict=True):
        engine._cluster.head = dataclasses.replace(engine._cluster.head, zone=zone)
    nodes.run_until(lambda: nodes.view.members.get("n4").zone and is_settled(nodes))
    nodes.stop("n4")
    nodes.run_for(LONG_S)
    assert not nodes.rows
    nodes.start("n4")
    nodes.stop(*nodes.voters() - {"n3", "n4"})
    nodes.wait_for_voters(*nodes.engines)


def test_spare_without_space_is_not_used_until_it_has_some():
    nodes = started(4)
    nodes.outgrow(nodes.spares[0])
    nodes.stop(nodes.home[0])
    nodes.run_for(LONG_S)
    assert not nodes.repairs()
    nodes.leave_free(nodes.spares[0], 9)
    nodes.run_for(1)
    assert nodes.rows


def test_nothing_moves_with_repair_off():
    nodes = started(4, no_auto_repair=True)
    nodes.stop(nodes.home[0])
    nodes.run_for(LONG_S)
    assert not nodes.rows


def test_nothing_moves_while_a_fork_is_reported():
    nodes = started(4)
    nodes.engines[nodes.home[0]]._cluster.head.fork = "its log differs"
    nodes.run_for(LONG_S)
    assert not nodes.rows
    nodes.stop(nodes.home[0])
    nodes.wait_for_voters(*nodes.engines)


def test_nothing_moves_while_a_shard_has_no_majority():
    nodes = started()
    nodes.stop(*nodes.home[:2])
    nodes.run_for(LONG_S)
    assert not nodes.rows


def test_two_absent_nodes_are_replaced_one_at_a_time():
    nodes = started(7, replication_factor=5)
    nodes.held_back = set(nodes.spares)
    nodes.stop(*nodes.home[:2])
    nodes.run_for(LONG_S)
    assert len(nodes.rows) == 1
    nodes.held_back.clear()
    nodes.wait_for_voters(*nodes.engines)


def test_spare_that_dies_while_copying_is_withdrawn_after_a_delay():
    nodes, absent, spare = replaced(can_copy=False)
    nodes.stop(spare)
    nodes.run_for(SILENT_S + STEADY_S - 1)
    assert nodes.rows == [(1, absent, spare)]
    nodes.wait_for_voters(*nodes.engines)
    assert nodes.rows == [(1, absent, nodes.spares[1])]
    assert nodes.repairs()[1] == ("withdraw replicas", spare)


def test_spare_that_fills_up_while_copying_is_withdrawn():
    nodes, _, spare = replaced(can_copy=False)
    ask(nodes, "drain", spare)  # or shard 0 might have to wait for a new leader
    nodes.run_for(SILENT_S + 2)
    nodes.leave_free(spare, 0.9)
    nodes.run_until(lambda: nodes.view.pressure.stands_aside(spare))
    nodes.run_for(1)
    assert nodes.repairs()[1] == ("withdraw replicas", spare)


def test_spare_that_returns_wiped_is_rebuilt_instead_of_withdrawn():
    nodes, absent, spare = replaced()
    nodes.stop(spare)
    nodes.run_for(SILENT_S + STEADY_S + 1)
    start_rebuild(nodes, spare)
    nodes.run_until(lambda: nodes.view.members.is_settled())
    assert nodes.repairs() == [("recreate replicas", absent)]
    assert nodes.voters() == {spare, *nodes.home[1:]}


def test_lost_spare_is_replaced_in_turn():
    nodes, absent, spare = replaced()
    nodes.stop(spare)
    nodes.wait_for_voters(*nodes.engines)
    assert nodes.rows == [(1, absent, spare), (1, spare, nodes.spares[1])]
    nodes.start(absent)
    nodes.wait_for_voters(*nodes.home)
    nodes.run_until(lambda: not nodes.rows)


def test_move_back_to_a_node_that_has_died_is_undone_even_with_repair_off():
    nodes, absent, spare = replaced(4)
    nodes.view.head.no_auto_repair = True
    version = nodes.view.members.version
    nodes.view.submit(0, encode(StandInsSet(version, ())))
    nodes.run_until(lambda: nodes.view.members.settled == version + 2)
    assert nodes.rows == [(1, absent, spare)]


def test_automatic_rebuild_of_a_running_node_waits_for_the_copy():
    nodes = started()
    nodes.held_back = {nodes.spares[0]}
    assert nodes.set_replicas(5)[0] == OK
    engine = nodes.engines[nodes.home[0]]
    engine.plan_rebuild(Cause.DAMAGED)
    nodes.run_for(5)
    assert engine.due_rebuild is None
    nodes.held_back.clear()
    nodes.run_until(lambda: engine.due_rebuild is Cause.DAMAGED)
