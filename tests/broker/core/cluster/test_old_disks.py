"""Tests for nodes with outdated or damaged data directories, and for the forks they can cause."""

from copy import deepcopy

import pytest

from broker.core.cluster.members.rebuilds import DAY_MS
from broker.core.cluster.write_counts import WriteCounts
from broker.core.metadata.nodes import REPAIRS_MAX
from broker.wire.commands import Audit
from broker.wire.peers import Cause, RaftRecord
from raftlog.messages import AppendRequest, decode_message
from raftlog.write import GroupWrite
from tests.broker.core.cluster.membership import leader, settled
from tests.broker.core.cluster.rebuilding import rebuild, request_rebuild
from tests.broker.three_nodes import NODES, drop_records


def write(nodes, entries):
    for _ in range(entries):
        nodes.run_until(lambda: any(e.shards[1].in_service for e in nodes.engines.values()))
        nodes.leader_replica(1).submit(Audit())
        nodes.run(2)


@pytest.mark.parametrize("name", NODES)
def test_old_copy_is_rebuilt_without_writing_anything(name):
    nodes = settled()
    copy = deepcopy(nodes.disks[name])
    write(nodes, 1)
    nodes.disks[name], before = copy, copy.write_count
    engine = nodes.start(name)
    nodes.run(100)
    assert (engine.verdict.state.cause, copy.write_count) == (Cause.OUTDATED, before)
    rebuild(nodes, name, Cause.OUTDATED)


def test_old_copy_does_not_form_majority_with_restarted_peer():
    nodes = settled()
    copy = deepcopy(nodes.disks["n2"])
    write(nodes, 10)
    del nodes.engines["n3"]
    write(nodes, 10)
    nodes.engines.clear()
    nodes.logs.clear()
    nodes.disks["n2"] = copy
    engine, _ = nodes.start("n2"), nodes.start("n3")
    nodes.run(200)
    assert engine.verdict.state.cause is Cause.OUTDATED
    assert not any("is now the leader" in line for line in nodes.logs)


def test_heartbeat_reveals_old_copy_that_write_counts_miss(monkeypatch):
    monkeypatch.setattr(WriteCounts, "accepts", lambda self, peer, frame: True)
    nodes = settled()
    name = next(each for each in NODES if each != leader(nodes, 1))
    copy = deepcopy(nodes.disks[name])
    write(nodes, 5)
    nodes.disks[name] = copy
    engine = nodes.start(name)
    nodes.run_until(lambda: engine.verdict and engine.verdict.state.cause is Cause.OUTDATED)


@pytest.mark.parametrize("keeper", NODES)
@pytest.mark.parametrize(("later", "is_compacted"), [(1, False), (60, False), (60, True)])
def test_node_with_lost_entries_reports_fork_and_keeps_them(keeper, later, is_compacted):
    nodes = settled(audit_ms=0, **({"replay_commands_max": 1} if is_compacted else {}))
    nodes.run(20)
    restored, lagging = (name for name in NODES if name != keeper)
    copy = deepcopy(nodes.disks[restored])
    del nodes.engines[lagging]
    write(nodes, 20)
    nodes.engines.clear()
    nodes.disks[restored] = copy
    nodes.start(restored), nodes.start(lagging)
    nodes.run_until(lambda: nodes.engines[restored].readiness()[0])
    write(nodes, later)
    storage = nodes.disks[keeper].storages[1]
    last = storage.last_index()
    if is_compacted:
        nodes.start(restored), nodes.start(lagging)  # so that the first probe is beyond the fork
        write(nodes, 60)
        for name in (restored, lagging):
            disk = nodes.disks[name]
            disk.write([GroupWrite(1, compact_to=disk.storages[1].checkpoint.index)])
            assert disk.storages[1].first_index() > last + 1
    engine = nodes.start(keeper)
    nodes.run(300)
    assert all(list(each.status().forks) == [keeper] for each in nodes.engines.values())
    assert (storage.last_index(), engine.readiness()) == (last, (False, engine.fork))
    assert not any(each.verdict or each.due_rebuild for each in nodes.engines.values())
    assert nodes.engines[lagging].readiness()[0]
    engine.plan_rebuild(Cause.REQUESTED)
    nodes.run_until(lambda: engine.due_rebuild is Cause.REQUESTED)
    rebuild(nodes, keeper, Cause.REQUESTED)


def test_automatic_rebuilds_are_limited_per_day():
    nodes = settled()
    for _ in range(REPAIRS_MAX):
        rebuild(nodes, "n3", Cause.DAMAGED)
    del nodes.engines["n3"]
    assert "disk may be failing" in request_rebuild(nodes, "n3", Cause.DAMAGED).text
    rebuild(nodes, "n3", Cause.EMPTY)
    nodes.now_ms += DAY_MS
    rebuild(nodes, "n3", Cause.DAMAGED)


def test_data_is_not_replaced_while_other_replica_lacks_it():
    nodes = settled()
    damaged, lagging = (name for name in NODES if name != leader(nodes, 1))

    def is_entry(record):
        return (
            isinstance(record, RaftRecord)
            and record.group == 1
            and isinstance(decode_message(record.message), AppendRequest)
        )

    nodes.on_frame = lambda _, to, frame: drop_records(frame, is_entry) if to == lagging else frame
    write(nodes, 3)
    del nodes.engines[damaged]
    assert "still catching up" in request_rebuild(nodes, damaged, Cause.DAMAGED).text
    unreadable_id = request_rebuild(nodes, damaged, Cause.REQUESTED, old_disk=b"")
    assert "still catching up" in unreadable_id.text


def test_running_nodes_stop_for_rebuilds_one_at_a_time():
    nodes = settled()
    for engine in nodes.engines.values():
        engine.plan_rebuild(Cause.REQUESTED)
    for name in NODES:
        nodes.run(150)
        assert [each.node for each in nodes.engines.values() if each.due_rebuild] == [name]
        rebuild(nodes, name, Cause.REQUESTED)


def test_damaged_node_keeps_serving_while_it_is_needed():
    nodes = settled()
    del nodes.engines["n3"]
    nodes.run(100)
    engine = nodes.engines["n1"]
    engine.plan_rebuild(Cause.DAMAGED)
    nodes.run(200)
    assert engine.due_rebuild is None
    assert "no majority without n1" in engine.status().rebuilds[0].waiting
    nodes.start("n3")
    nodes.run_until(lambda: engine.due_rebuild is Cause.DAMAGED)


@pytest.mark.parametrize("has_same_leader", [False, True])
@pytest.mark.parametrize(("later", "has_later_term"), [(0, False), (25, False), (25, True)])
def test_fork_within_one_term_is_reported(later, has_later_term, has_same_leader):
    """Both sides elect a leader in the same term, so their entries match by index and term."""
    nodes = settled(audit_ms=0)
    nodes.run(20)
    copies, lagging = deepcopy(nodes.disks), leader(nodes, 1)
    del nodes.engines[lagging]
    write(nodes, 20)
    keeper, term = leader(nodes, 1), nodes.leader_replica(1).raft.term
    (restored,) = set(NODES) - {keeper, lagging}
    if has_same_leader:
        keeper, restored = restored, keeper
    nodes.engines.clear()
    nodes.disks[restored] = copies[restored]
    nodes.start(restored), nodes.start(lagging)
    nodes.run(1)
    nodes.engines[restored].shards[1].raft.campaign()
    nodes.run_until(lambda: nodes.engines[restored].readiness()[0])
    write(nodes, later)
    assert nodes.engines[restored].shards[1].raft.leads_in(term)
    if has_later_term:
        nodes.start(leader(nodes, 1))
        write(nodes, 40)
    engine = nodes.start(keeper)
    nodes.run_until(lambda: "shard 1" in engine.fork)
