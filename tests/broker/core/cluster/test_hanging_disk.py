"""Tests for nodes with a hung disk, which are reachable but cannot count toward a quorum."""

import math

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.client.session.io_thread import WELCOME_MS
from broker.config import raft_id
from broker.core.cluster.cluster import STALLED_BYTES_MAX
from broker.core.cluster.members.changes import OK
from broker.health import Severity, run_health_checks
from broker.wire.peers import Leads, decode_peer_frame, encode_peer_frame
from tests.broker.core.cluster.membership import (
    SHARDS,
    ask,
    choose,
    is_settled,
    led_by,
    promote,
    spread,
    start_new,
)
from tests.broker.core.cluster.slow_disks import TICKS_PER_S, cluster, elections, write
from tests.broker.publishers import Publisher, beats
from tests.broker.three_nodes import ThreeNodes, hello


def hang_n1(three_nodes: ThreeNodes) -> None:
    client = Publisher(three_nodes)
    three_nodes.write_ms["n1"] = math.inf
    client.publish("n2")
    three_nodes.run(4 * TICKS_PER_S)


def test_commands_that_would_depend_on_hung_node_are_rejected() -> None:
    three_nodes = cluster()
    hang_n1(three_nodes)
    code, text = ask(three_nodes, "remove", "n3")
    assert code != OK and "n1 cannot be reached" in text
    assert choose(three_nodes, "transfer", "n1")[0] != OK
    assert choose(three_nodes, "drain", "n2")[0] == OK
    assert choose(three_nodes, "drain", "n3")[0] != OK
    del three_nodes.write_ms["n1"]
    three_nodes.run(TICKS_PER_S)
    assert ask(three_nodes, "remove", "n3")[0] == OK


@pytest.mark.slow
def test_hung_node_can_be_removed_during_pending_membership_change() -> None:
    three_nodes = cluster()
    assert ask(three_nodes, "add", "n4", 4)[0] == OK
    start_new(three_nodes, "n4", 4)
    three_nodes.run(TICKS_PER_S)
    three_nodes.write_ms["n1"] = math.inf
    promote(three_nodes, "n4")
    three_nodes.run(10 * TICKS_PER_S)
    assert not is_settled(three_nodes)
    assert ask(three_nodes, "remove", "n1")[0] == OK


def test_peers_report_hung_disk_as_critical() -> None:
    three_nodes = cluster()
    hang_n1(three_nodes)
    signs = {name: engine.status().signs for name, engine in three_nodes.engines.items()}
    (finding,) = run_health_checks(three_nodes.engines["n2"].status(), signs)
    assert finding.severity is Severity.CRITICAL
    assert finding.text.startswith("A disk write on node n1 has been stalled for 3 s")


@pytest.mark.slow
def test_hung_node_hands_leadership_to_peers_that_do_not_report_disk_latency() -> None:
    def as_earlier_versions(source: str, target: str, frame: bytes) -> bytes:
        opened = decode_peer_frame(frame)
        records = [replace(r, write_us=0) if type(r) is Leads else r for r in opened.records]
        return frame if source == "n1" else encode_peer_frame(replace(opened, records=records))

    three_nodes = cluster()
    three_nodes.on_frame = as_earlier_versions
    hang_n1(three_nodes)
    assert led_by(three_nodes, "n2") | led_by(three_nodes, "n3") == set(range(SHARDS))
    three_nodes.run(2 * TICKS_PER_S)
    assert led_by(three_nodes, "n1") == set()
    before = elections(three_nodes)
    three_nodes.run(10 * TICKS_PER_S)
    assert elections(three_nodes) == before


@pytest.mark.slow
def test_session_request_backlog_is_bounded_when_sole_node_hangs() -> None:
    alone = ThreeNodes(nodes=("n1",))
    alone.write_ms["n1"] = math.inf
    alone.send(hello())
    alone.run(31 * TICKS_PER_S)
    for _ in range(STALLED_BYTES_MAX // 2000):
        alone.send(replace(hello(), client={"hostname": "x" * 4000}))
    assert alone.leader_replica(0).inbox.size < STALLED_BYTES_MAX + 5000
    del alone.write_ms["n1"]
    alone.run(TICKS_PER_S)
    assert any(isinstance(each, p.Welcome) for each in alone.told)


@pytest.mark.parametrize("hanging", [("n1", "n2"), ("n1", "n2", "n3")])
def test_clients_are_not_redirected_to_hung_nodes(hanging: tuple[str, ...]) -> None:
    three_nodes = cluster()
    client = Publisher(three_nodes)
    three_nodes.write_ms = dict.fromkeys(hanging, math.inf)
    client.publish("n3")
    three_nodes.run(TICKS_PER_S)
    for _ in range(3):
        for _ in range(three_nodes.configs["n1"].move_client_uses_min):
            client.publish("n3")
        three_nodes.run(TICKS_PER_S)
        assert [beat.nearer for beat in beats(three_nodes)] == [""]


@pytest.mark.parametrize("slow", [("n1", "n2", "n3"), ("n2", "n3"), ("n1",)])
def test_new_client_is_asked_to_wait_if_no_node_would_be_faster(
    slow: tuple[str, ...],
) -> None:
    three_nodes = cluster()
    three_nodes.write_ms = dict.fromkeys(slow, 2500)
    write(three_nodes, 5, **dict.fromkeys(slow, 2500))
    three_nodes.send(hello())
    three_nodes.run(WELCOME_MS * TICKS_PER_S // 1000 - 1)
    said = {(beat.serving, beat.why) for beat in beats(three_nodes)}
    assert said == ({(True, "disk writes are taking 2.5 s")} if len(slow) > 1 else set())
    three_nodes.run_until(lambda: any(isinstance(each, p.Welcome) for each in three_nodes.told))


@pytest.mark.slow
def test_leaders_stay_if_every_quorum_includes_slow_disk() -> None:
    three_nodes = cluster()
    three_nodes.write_ms = {"n2": 2500, "n3": 2500}
    write(three_nodes, 0, n2=2500, n3=2500)
    for _ in range(10):
        three_nodes.run(TICKS_PER_S)
        assert spread(three_nodes) == [2, 2, 2]
    (told,) = [
        line for line in three_nodes.logs if "the disk of node n2 has a write latency" in line
    ]
    assert told.endswith("but the node keeps leading the shards whose other replicas are also slow")
    (finding,) = run_health_checks(three_nodes.engines["n2"].status())
    assert finding.text.startswith("Disk writes on node n2 take 2500 ms, and the node")
    three_nodes.write_ms["n2"] = 600
    write(three_nodes, 10, n2=600)
    assert spread(three_nodes) == [4, 2, 0]


@pytest.mark.slow
@pytest.mark.parametrize("write_ms", [2500, 4000])
def test_shard_with_two_slow_disks_elects_leader_in_mostly_fast_cluster(write_ms: int) -> None:
    nodes = ThreeNodes(shards=SHARDS, nodes=("n1", "n2", "n3", "n4", "n5"))
    nodes.run_until(lambda: is_settled(nodes))
    nodes.run(10 * TICKS_PER_S)
    voters = [each.node for each in nodes.engines["n1"].members().nodes if 1 in each.votes]
    (leader,) = [name for name in voters if 1 in led_by(nodes, name)]
    slow, quick = [name for name in voters if name != leader]
    nodes.write_ms = {leader: write_ms, slow: write_ms}
    write(nodes, 1, **{leader: write_ms, slow: write_ms})
    nodes.engines[leader].shards[1].raft.transfer_leader(raft_id(quick))
    nodes.run_until(lambda: 1 in led_by(nodes, quick), ticks=3 * write_ms * TICKS_PER_S // 1000)
    assert not [line for line in nodes.logs if "has been stalled for" in line]


def test_leadership_transfer_on_slow_disks_takes_only_one_election() -> None:
    three_nodes = cluster()
    three_nodes.write_ms = dict.fromkeys(three_nodes.engines, 2500)
    write(three_nodes, 1, n1=2500, n2=2500, n3=2500)
    before, zero = elections(three_nodes), three_nodes.leader_replica(0).raft
    term, other = zero.term, "n1" if three_nodes.leader_of(0) != "n1" else "n2"
    zero.transfer_leader(raft_id(other))
    three_nodes.run_until(lambda: 0 in led_by(three_nodes, other), ticks=11 * TICKS_PER_S)
    assert (
        three_nodes.leader_replica(0).raft.term == term + 1 and elections(three_nodes) == before + 1
    )
    assert not [line for line in three_nodes.logs if "lost contact with the leader" in line]
