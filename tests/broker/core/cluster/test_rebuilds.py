"""Tests that a node returns under its name with a new data directory, and when it must not."""

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.config import raft_id
from broker.core.cluster.founders import FounderAgreement, NextStep
from broker.core.cluster.members.changes import OK
from broker.core.cluster.members.identity import JoinAsk, founding_identity
from broker.core.shard.opening import voters
from broker.wire.peers import Cause, RaftRecord, decode_peer_frame, encode_peer_frame
from raftlog.memory_store import MemoryStore
from tests.broker.core.cluster.membership import ask, is_settled, leader, promote, settled
from tests.broker.core.cluster.rebuilding import (
    incarnation_of,
    join_response,
    rebuild,
    request_rebuild,
    start_rebuild,
    wait_until_whole,
)
from tests.broker.three_nodes import NODES, drop_records, hello

FIVE = {"nodes": (*NODES, "n4", "n5"), "replication_factor": 5}


def hold_back_shard_one(nodes, name):
    def is_lost(record):
        return isinstance(record, RaftRecord) and record.group == 1

    nodes.on_frame = lambda _, to, frame: drop_records(frame, is_lost) if to == name else frame


def heal(nodes):
    nodes.on_frame = lambda _, __, frame: frame


@pytest.mark.parametrize("settings", [{}, {"replay_commands_max": 1}], ids=["log", "snapshot"])
def test_data_survives_wiping_each_node_in_turn(settings):
    nodes = settled(**settings)
    nodes.send(hello())
    nodes.send(p.DeclareQueue(1, "q"))
    for name in (*NODES, "n1"):
        rebuild(nodes, name)
    expected = {raft_id("n1", 2), raft_id("n2", 1), raft_id("n3", 1)}
    for engine in nodes.engines.values():
        assert all(set(each.raft.membership.voters) == expected for each in engine.shards.values())
        status = engine.status()
        assert [queue.name for queue in status.queues] == ["q"]
        assert (status.rebuilds, status.forks, engine.verdict) == ([], {}, None)


def test_rebuilding_node_is_not_ready_and_reports_progress():
    nodes = settled()
    hold_back_shard_one(nodes, "n3")
    engine = start_rebuild(nodes, "n3")
    nodes.run(100)
    status = nodes.engines["n1"].status()
    assert [(each.node, each.shards_left) for each in status.rebuilds] == [("n3", [1])]
    assert (status.failures_tolerated, status.shards_at_risk) == (0, [1])
    assert engine.readiness() == (False, "it is being rebuilt from the other nodes")


@pytest.mark.parametrize("at", NODES)
def test_newcomer_is_refused_while_old_incarnation_responds(at):
    nodes = settled()
    answer = request_rebuild(nodes, "n3", at=at)
    assert answer.final and "another process is running as node n3" in answer.text
    assert incarnation_of(nodes, "n3") == 0


@pytest.mark.parametrize("rebuilt", [["n3"], NODES])
def test_old_disk_is_told_to_rebuild(rebuilt):
    nodes = settled()
    old = nodes.disks["n3"]
    for name in rebuilt:
        rebuild(nodes, name)
    nodes.disks["n3"] = old
    engine = nodes.start("n3")
    nodes.run_until(lambda: engine.verdict and engine.verdict.state.cause is Cause.REPLACED)
    rebuild(nodes, "n3", Cause.REPLACED)
    assert incarnation_of(nodes, "n3") == 2


def test_old_disk_does_not_vote_before_it_is_swapped():
    nodes = settled()
    del nodes.engines["n3"]
    assert request_rebuild(nodes, "n3").charter is not None
    del nodes.engines["n2"]
    nodes.start("n1")
    nodes.start("n3")
    nodes.logs.clear()
    nodes.run(150)
    assert not any("is now the leader" in line for line in nodes.logs)


@pytest.mark.parametrize("ticks", [0, 3, 6, 9, 14, 20])
@pytest.mark.parametrize("fault", ["wiped again", "leader restarts"])
def test_interrupted_rebuild_completes(fault, ticks):
    nodes = settled()
    start_rebuild(nodes, "n3")
    nodes.run(ticks)
    if fault == "wiped again":
        start_rebuild(nodes, "n3")
    else:
        nodes.start(leader(nodes))
    wait_until_whole(nodes)


def test_two_empty_nodes_neither_found_a_cluster_nor_rebuild():
    nodes = settled()
    del nodes.engines["n2"], nodes.engines["n3"]
    own = founding_identity(nodes.configs["n2"])
    agreement = FounderAgreement("n2", own)
    agreement.record_request(JoinAsk("n3", own))
    nodes.start("n1")
    for step in (NextStep.WAIT, NextStep.JOIN):  # before and after n1 has replayed its log
        agreement.record_response("n1", join_response(nodes, "n1", JoinAsk("n2", own)))
        assert agreement.next_step(is_late=True) is step
        nodes.run(1)
    assert "raftmq node recover" in request_rebuild(nodes, "n2").text
    (waiting,) = nodes.engines["n1"].status().rebuilds
    assert waiting.node == "n2" and "raftmq node recover" in waiting.waiting


def test_rebuild_waits_for_majority_of_every_shard():
    nodes = settled(nodes=FIVE["nodes"])
    holders = [name for name, engine in nodes.engines.items() if 1 in engine.shards]
    del nodes.engines[holders[0]], nodes.engines[holders[1]]
    answer = request_rebuild(nodes, holders[0])
    assert answer.text.startswith(f"shard 1 has no majority without {holders[0]}")
    nodes.start(holders[1])
    rebuild(nodes, holders[0])


def test_nodes_are_rebuilt_one_at_a_time():
    nodes = settled(**FIVE)
    hold_back_shard_one(nodes, "n4")
    start_rebuild(nodes, "n4")
    del nodes.engines["n5"]
    assert request_rebuild(nodes, "n5").text == "n4 is being rebuilt first"
    heal(nodes)
    rebuild(nodes, "n5", tolerated=2)


def test_node_that_missed_rebuilds_of_all_others_catches_up():
    nodes = settled(**FIVE)
    del nodes.engines["n5"]
    for name in tuple(nodes.engines):
        rebuild(nodes, name)
    nodes.start("n5")
    wait_until_whole(nodes, 2)
    assert not any(engine.status().forks for engine in nodes.engines.values())


def test_second_cluster_with_same_id_is_reported_and_leaves_survivor_untouched():
    nodes = settled()
    nodes.engines.clear()
    for name in ("n1", "n2"):
        nodes.disks[name] = MemoryStore(voters(nodes.configs[name]), f"new {name}".encode())
        nodes.start(name)
    nodes.run(200)
    survivor = nodes.start("n3")
    before = [shard.raft.last_index for shard in survivor.shards.values()]
    nodes.run(400)
    forks = {name: list(engine.status().forks) for name, engine in nodes.engines.items()}
    assert forks == {"n1": ["n3"], "n2": ["n3"], "n3": ["n1", "n2"]}
    assert [shard.raft.last_index for shard in survivor.shards.values()] == before
    assert not any(engine.verdict for engine in nodes.engines.values())
    del nodes.engines["n3"]
    assert "does not recognize" in request_rebuild(nodes, "n3", Cause.REPLACED).text
    rebuild(nodes, "n3", Cause.REQUESTED)


@pytest.mark.parametrize("cause", [Cause.EMPTY, Cause.REPLACED])
def test_removed_name_returns_only_when_added_again(cause):
    nodes = settled()
    assert ask(nodes, "remove", "n3")[0] == OK
    nodes.run_until(lambda: nodes.engines["n3"].verdict and is_settled(nodes))
    del nodes.engines["n3"]
    assert "was removed" in request_rebuild(nodes, "n3", cause).text
    assert nodes.engines["n1"].status().failures_tolerated == 0
    assert ask(nodes, "add", "n3", 3)[0] == OK
    if cause is Cause.REPLACED:
        engine = nodes.start("n3")
        nodes.run_until(lambda: engine.verdict and engine.verdict.state.cause is cause)
    start_rebuild(nodes, "n3", cause)
    promote(nodes, "n3")
    wait_until_whole(nodes)


def test_setting_leaves_rebuilds_to_operator():
    nodes = settled(no_auto_repair=True)
    del nodes.engines["n3"]
    assert "--no-auto-repair" in request_rebuild(nodes, "n3").text
    rebuild(nodes, "n3", Cause.REQUESTED)


def test_rebuilt_node_with_partial_node_list_is_no_fork_to_lagging_node():
    nodes = settled(**FIVE)

    def lag(source, target, frame):
        if (source, target) == ("n2", "n3"):  # as if n2 had not reached the registration of n3
            return encode_peer_frame(replace(decode_peer_frame(frame), target_disk=b"", records=[]))
        return b"" if "n3" in (source, target) else frame

    nodes.on_frame = lag
    start_rebuild(nodes, "n2")
    nodes.run(200)
    assert incarnation_of(nodes, "n2", at="n3") == 0
    assert nodes.engines["n3"].status().forks == {}


def test_recovery_is_advised_once_an_old_and_an_empty_disk_block_the_majority():
    nodes = settled()
    del nodes.engines["n2"], nodes.engines["n3"]
    nodes.run(100)
    outdated = JoinAsk("n2", is_outdated=True)
    assert "--in-place" not in join_response(nodes, "n1", outdated).text
    assert not nodes.engines["n1"].status().rebuilds
    request_rebuild(nodes, "n3")
    join_response(nodes, "n1", outdated)
    assert "--in-place" in nodes.engines["n1"].status().rebuilds[0].waiting
