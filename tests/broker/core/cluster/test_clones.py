"""Tests which of two processes with one identity a node accepts."""

import dataclasses

import pytest
from msgspec.structs import replace

from broker.core.cluster.members.clones import PROCESSES_MAX
from broker.wire.peers import RaftRecord, decode_peer_frame, encode_peer_frame
from raftlog.messages import HeartbeatRequest, decode_message, encode_message
from tests.broker.core.cluster.membership import ask, settled
from tests.broker.core.cluster.rebuilding import rebuild, request_rebuild, wait_until_whole

BOOT, ELSEWHERE, AHEAD = 1000, "staging:2", 10**6


def frame_of_clone(nodes, name="n2", to="n1", **changes):
    cluster = nodes.engines[name]._cluster
    frame = decode_peer_frame(cluster.peers[to].unsequenced_frame(cluster.head, 1))
    return replace(frame, boot=BOOT, number=1, address="staging:7650", **changes)


def send(nodes, frame, ticks=100):
    """Repeat a frame, and return whether its sender was ever accepted."""
    engine, is_accepted = nodes.engines[frame.target], False
    for _ in range(ticks):
        engine.peer_frame(encode_peer_frame(frame))
        is_accepted |= engine._cluster.peers[frame.sender].boot == frame.boot
        nodes.run(1)
    return is_accepted


def reported(nodes):
    return nodes.engines["n1"]._cluster.data.clones.current(nodes.now_ms).get("n2", "")


def crash(nodes, name="n2"):
    del nodes.engines[name]
    for engine in nodes.engines.values():
        engine.peer_reset(name)


@pytest.mark.parametrize(
    "changes",
    [{}, {"endpoint": ELSEWHERE}, {"endpoint": ELSEWHERE, "incarnation": 1, "disk": b"rebuilt"}],
)
def test_second_process_is_rejected_and_reported_until_it_stops(changes):
    nodes = settled()
    frame = frame_of_clone(nodes, writes=AHEAD, **changes)
    assert not send(nodes, frame)
    crash(nodes)
    assert not send(nodes, frame) and frame.endpoint in reported(nodes)
    nodes.start("n2")
    nodes.run(110)
    wait_until_whole(nodes)
    assert not reported(nodes)
    assert sum("claims to be" in line for line in nodes.logs) == 1


def test_clone_of_replaced_disk_is_reported():
    nodes = settled()
    frame = frame_of_clone(nodes, endpoint=ELSEWHERE)
    rebuild(nodes, "n2")
    assert not send(nodes, frame) and reported(nodes)


def test_rebuild_request_for_running_node_is_rejected():
    answer = request_rebuild(settled(), "n2")
    assert answer.final and "another process" in answer.text


@pytest.mark.parametrize("changes", [{"writes": 1}, {"target_writes": AHEAD}])
def test_sender_at_new_address_causes_no_rebuild(changes):
    nodes = settled()
    frame = frame_of_clone(nodes, endpoint=ELSEWHERE, **changes)
    crash(nodes)
    assert not send(nodes, frame) and "correct --cluster-nodes" in reported(nodes)
    assert nodes.engines["n1"].readiness()[0]


@pytest.mark.parametrize("changes", [{"endpoint": ELSEWHERE}, {"is_reached": False}])
def test_original_displaces_clone_that_was_accepted_in_its_absence(changes):
    nodes = settled()
    frame = frame_of_clone(nodes, writes=AHEAD, **changes)
    crash(nodes, "n2")
    crash(nodes, "n3")
    assert send(nodes, frame)
    nodes.engines["n1"].endpoints()  # as its process does, which then dials the clone
    nodes.start("n2")
    send(nodes, frame, ticks=20)
    nodes.engines["n1"].endpoints()
    send(nodes, frame, ticks=20)
    assert not send(nodes, frame) and nodes.engines["n2"].readiness()[0]


def test_client_address_of_unreached_process_is_not_advertised():
    nodes = settled()
    frame = frame_of_clone(nodes, is_reached=False)
    crash(nodes)
    assert send(nodes, frame, ticks=1)
    assert nodes.engines["n1"]._cluster.peers["n2"].address == "n2:7650"


def test_process_is_reached_only_by_frame_sent_to_its_own_address():
    nodes = settled()
    frame = frame_of_clone(nodes)
    nodes.engines.clear()
    head = nodes.start("n1")._cluster.head
    send(nodes, replace(frame, dialed=("staging", 1)), ticks=5)
    assert head.is_reached is False
    send(nodes, frame, ticks=1)
    assert head.is_reached


def test_heartbeat_from_new_address_does_not_stop_node():
    nodes, beats = settled(), []

    def capture(source, target, data):
        for record in decode_peer_frame(data).records:
            message = type(record) is RaftRecord and decode_message(record.message)
            if type(message) is HeartbeatRequest:
                ahead = encode_message(replace(message, commit=AHEAD))
                beats.append((source, target, replace(record, message=ahead)))
        return data

    nodes.on_frame = capture
    nodes.run_until(lambda: bool(beats))
    source, target, record = beats[0]
    frame = frame_of_clone(nodes, source, target, endpoint=ELSEWHERE, records=[record])
    nodes.engines = {target: nodes.engines[target]}
    assert send(nodes, frame) and nodes.engines[target].verdict is None


def test_restarted_process_is_accepted_with_its_first_frame():
    nodes = settled()
    frame = frame_of_clone(nodes, is_reached=False)
    crash(nodes)
    assert send(nodes, frame, ticks=1) and not reported(nodes)


def test_rejected_processes_are_limited():
    nodes = settled()
    frame, engine = frame_of_clone(nodes), nodes.engines["n1"]
    for number in range(PROCESSES_MAX + 1):
        engine.peer_frame(encode_peer_frame(replace(frame, boot=BOOT + number)))
    assert len(engine._peers.roster._clones._rejected) == PROCESSES_MAX


def test_clones_do_not_dial_node_that_was_added_but_not_started():
    nodes = settled()
    ask(nodes, "add", "n4", 4)
    nodes.run(20)
    for name, config in nodes.configs.items():
        peers = tuple(dataclasses.replace(peer, host="staging") for peer in config.cluster_nodes)
        nodes.configs[name] = dataclasses.replace(config, cluster_nodes=peers)
        nodes.start(name)
    nodes.run(200)
    for engine in nodes.engines.values():
        assert engine.readiness()[0] and "n4" in engine._cluster.peers
        assert {host for host, _ in engine.endpoints().values()} == {"staging"}
    assert any("n4, which has not joined yet" in line for line in nodes.logs)


@pytest.mark.parametrize("is_alone", [False, True])
def test_unlisted_node_condemns_data_only_without_other_witnesses(is_alone):
    nodes = settled()
    frame = frame_of_clone(nodes, sender="n9", disk=b"x", endpoint=ELSEWHERE, target_writes=AHEAD)
    for name in ("n2", "n3") if is_alone else ():
        crash(nodes, name)
    engine = nodes.engines["n1"]
    engine.peer_frame(encode_peer_frame(frame))
    assert bool(engine.verdict or engine._cluster.data.wanted_rebuilds) == is_alone
