"""Tests for the cluster's feature level, and for nodes of versions that cannot run together."""

from dataclasses import replace

import pytest
from msgspec import structs

from broker.core.cluster.cluster import NOT_FINALIZED
from broker.core.cluster.members.changes import OK
from broker.core.cluster.members.data_state import DataState
from broker.errors import Code, ConfigError, FormatTooNew
from broker.protocol import Denied, Welcome
from broker.wire.commands import UpgradeFinalize
from broker.wire.features import NEWEST, OLDEST_PEER
from broker.wire.peers import decode_peer_frame, encode_peer_frame
from tests.broker.core.cluster.membership import ask, settled, start_new
from tests.broker.three_nodes import NODES, ThreeNodes, hello, write_older_logs

TOO_OLD = OLDEST_PEER - 1


def levels(cluster):
    return {s.machine.features for each in cluster.engines.values() for s in each.shards.values()}


def awaits_finalization(cluster):
    return {each.status().signs.awaits_finalization for each in cluster.engines.values()}


def restart(cluster, *names, **settings):
    for name in names:
        cluster.configs[name] = replace(cluster.configs[name], **settings)
        cluster.start(name)


def advertise(cluster, name, to=NODES, **fields):
    """Change the header of a node's frames."""
    cluster.on_frame = lambda source, target, frame: (
        encode_peer_frame(structs.replace(decode_peer_frame(frame), **fields))
        if source == name and target in to
        else frame
    )


def log_ends(cluster, name):
    return [storage.last_index() for storage in cluster.disks[name].storages.values()]


@pytest.fixture(params=["log", "checkpoint"])
def stored_in(request):
    """Return the settings that determine where a restarting node finds the level."""
    return {"replay_commands_max": 1} if request.param == "checkpoint" else {}


@pytest.fixture
def older(stored_in):
    """Return a stopped cluster with the data of a release before `OLDEST_PEER`."""
    with pytest.MonkeyPatch.context() as patch:
        write_older_logs(patch)
        cluster = settled(**stored_in)
        cluster.run(40)
    assert bool(cluster.disks["n1"].storages[0].checkpoint) == bool(stored_in)
    cluster.engines.clear()
    return cluster


@pytest.mark.parametrize("hold_upgrades", [False, True])
def test_new_cluster_has_all_features_without_its_last_founder(hold_upgrades, stored_in):
    cluster = ThreeNodes(without=("n3",), hold_upgrades=hold_upgrades, **stored_in)
    assert {cluster.leader_replica(shard).machine.features for shard in (0, 1)} == {NEWEST}
    cluster.run(40)
    restart(cluster, *NODES)
    cluster.run(100)
    assert (levels(cluster), awaits_finalization(cluster)) == ({NEWEST}, {False})


def test_level_rises_when_last_node_is_upgraded():
    cluster = ThreeNodes(older={"n3": OLDEST_PEER})
    cluster.run(40)
    assert (levels(cluster), awaits_finalization(cluster)) == ({OLDEST_PEER}, {False})
    assert "runs an earlier version" in ask(cluster, "finalize", "")[1]
    cluster.older.clear()
    for _ in range(60):
        cluster.run(1)
        assert awaits_finalization(cluster) == {False}
    assert levels(cluster) == {NEWEST}


def test_level_stays_while_version_of_a_node_is_unknown():
    cluster = ThreeNodes(older={"n3": OLDEST_PEER})
    cluster.engines.clear()
    restart(cluster, "n1", "n2")
    cluster.run(100)
    assert levels(cluster) == {OLDEST_PEER}
    assert "node n3 has been unreachable" in ask(cluster, "finalize", "")[1]


def test_one_node_holds_upgrade_until_finalized():
    cluster = ThreeNodes(older={"n2": OLDEST_PEER})
    restart(cluster, "n2", hold_upgrades=True)
    cluster.older.clear()
    cluster.run(100)
    assert (levels(cluster), awaits_finalization(cluster)) == ({OLDEST_PEER}, {True})
    assert {each._cluster.lacks(NEWEST) for each in cluster.engines.values()} == {NOT_FINALIZED}
    assert ask(cluster, "finalize", "", at="n3")[0] == OK
    # No command that needs the level may reach a shard's log before the level does.
    assert cluster.leader_replica(1).machine.features == NEWEST
    restart(cluster, "n2")
    cluster.run(60)
    assert (levels(cluster), awaits_finalization(cluster)) == ({NEWEST}, {False})


def test_older_data_is_upgraded_even_while_a_node_is_down(older):
    restart(older, "n1", "n2")
    older.run_until(lambda: levels(older) == {OLDEST_PEER})
    restart(older, "n3")
    older.run_until(lambda: levels(older) == {NEWEST})


@pytest.mark.parametrize(
    ("header", "advice"),
    [
        ({"features": TOO_OLD}, "node n3 runs a version of RaftMQ before 0.5.0"),
        ({"features": OLDEST_PEER, "holds_upgrade": True}, "node n3 has --hold-upgrades"),
    ],
)
def test_node_with_older_data_writes_nothing_and_stops_beside_unready_peer(older, header, advice):
    before = log_ends(older, "n1")
    advertise(older, "n3", **header)
    older.older["n2"] = OLDEST_PEER
    restart(older, "n1", "n2")
    config = older.configs["n1"]
    older.run(config.link_lost_ms // config.tick_ms - 2)  # long enough for an election
    restart(older, "n3")
    older.run(20)
    state, text, *_ = older.engines["n1"].verdict
    assert state is DataState.UNSUPPORTED and text.startswith(advice)
    assert log_ends(older, "n1") == before


def test_upgraded_majority_leaves_older_node_behind(older):
    advertise(older, "n3", features=TOO_OLD)
    restart(older, *NODES)
    older.run_until(lambda: older.engines["n3"].verdict)
    assert {shard.machine.features for shard in older.engines.pop("n3").shards.values()} == {0}
    older.run_until(lambda: levels(older) == {OLDEST_PEER})
    assert not any(each.verdict for each in older.engines.values())


@pytest.mark.parametrize("is_finalized", [False, True])
def test_node_joins_held_cluster_only_if_older_upgrade_is_finalized(monkeypatch, is_finalized):
    write_older_logs(monkeypatch)
    cluster = settled(older={"n3": OLDEST_PEER})
    if is_finalized:
        monkeypatch.undo()
    cluster.run(40)
    ask(cluster, "add", "n4", 4)
    advertise(cluster, "n3", to=("n4",), holds_upgrade=True)
    new = start_new(cluster, "n4", 4)
    cluster.run(100)
    assert new.verdict is None if is_finalized else "n3 has --hold-upgrades" in new.verdict.text


def test_upgrade_of_older_data_cannot_be_held(older):
    with pytest.raises(ConfigError, match="node n1 has --hold-upgrades"):
        restart(older, "n1", hold_upgrades=True)


@pytest.mark.parametrize("release", [TOO_OLD, OLDEST_PEER])
def test_only_outdated_node_stops_even_if_all_nodes_restart(release, stored_in):
    cluster = settled(**stored_in)
    cluster.run(40)
    advertise(cluster, "n3", features=release)
    restart(cluster, *NODES)
    cluster.run_until(lambda: cluster.engines["n3"].verdict)
    assert "install the version of the other nodes" in cluster.engines.pop("n3").verdict.text
    cluster.run_until(lambda: all(each.readiness()[0] for each in cluster.engines.values()))
    assert not any(each.verdict for each in cluster.engines.values())
    advertise(cluster, "n3")
    restart(cluster, "n3")
    cluster.run(100)
    assert cluster.engines["n3"].readiness()[0] and not cluster.engines["n3"].verdict


def test_outdated_node_cannot_join():
    cluster = settled()
    advertise(cluster, "n4", features=OLDEST_PEER)
    ask(cluster, "add", "n4", 4)
    new = start_new(cluster, "n4", 4)
    cluster.run_until(lambda: new.verdict)
    assert "runs an earlier version" in new.verdict.text
    assert ask(cluster, "promote", "n4")[0] != OK


def test_log_and_checkpoint_of_later_release_are_rejected():
    machine = ThreeNodes().leader_replica(1).machine
    with pytest.raises(FormatTooNew, match="reinstall the later version"):
        machine.apply(machine.applied + 1, 0, [UpgradeFinalize(NEWEST + 1)])
    machine.features = NEWEST + 1
    with pytest.raises(FormatTooNew, match="reinstall the later version"):
        machine.restore(machine.snapshot())


@pytest.mark.parametrize(
    ("client", "is_served"),
    [
        ({"product": "raftmq", "version": "0.1.0"}, False),
        ({"product": "raftmq", "version": "0.2.0.dev0+ge932b954"}, False),
        ({"product": "raftmq", "version": "0.4.12"}, False),
        ({"product": "raftmq", "version": "0.5.0"}, True),
        ({"product": "raftmq", "version": "0.10.0"}, True),
        ({"product": "raftmq", "version": "1.0.0"}, True),
        ({"product": "raftmq", "version": "9" * 5000 + ".0.0"}, True),
        ({"product": "raftmq"}, True),
        ({"product": "another client", "version": "0.1.0"}, True),
    ],
)
def test_client_is_denied_only_if_it_names_an_unsupported_release(client, is_served):
    cluster = ThreeNodes()
    answers = []
    cluster.on_client = lambda node, identity, responses: answers.extend(responses)
    cluster.send_as("n1", b"other", structs.replace(hello(), token=b"t" * 16, client=client))
    cluster.run(5)
    denied = [each for each in answers if isinstance(each, Denied)]
    assert any(isinstance(each, Welcome) for each in answers) == is_served
    assert [each.code for each in denied] == ([] if is_served else [Code.NOT_ALLOWED])
