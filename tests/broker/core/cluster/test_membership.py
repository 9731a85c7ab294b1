"""Tests for membership changes and for trust in removed, wiped and unlisted nodes."""

import dataclasses
import itertools
import random

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config, Peer, raft_id
from broker.core.cluster.members.changes import OK
from broker.core.cluster.members.data_state import DataState
from broker.core.metadata.nodes import NodeState
from broker.core.shard.opening import voters
from broker.server.engine import Engine
from broker.wire.features import NEWEST
from broker.wire.peers import (
    AnyRecord,
    Dismissed,
    PeerFrame,
    RaftRecord,
    decode_peer_frame,
    encode_peer_frame,
)
from raftlog.memory_store import MemoryStore
from raftlog.messages import AppendReply, VoteRequest, encode_message
from raftlog.ready import Role
from tests.broker.core.cluster.membership import (
    ask,
    is_settled,
    leader,
    led_by,
    promote,
    settled,
    start_new,
)
from tests.broker.three_nodes import ThreeNodes, hello


def state_of(three_nodes: ThreeNodes, name: str, at: str = "n2") -> str:
    return {node.node: node.state for node in three_nodes.engines[at].members().nodes}[name]


def test_new_node_joins_catches_up_and_becomes_voter() -> None:
    three_nodes = settled()
    code, text = ask(three_nodes, "add", "n4", 4)
    assert (code, "--join" in text) == (OK, True)
    new = start_new(three_nodes, "n4", 4)
    three_nodes.run_until(lambda: new.shards[0].applied > 0)
    promote(three_nodes, "n4")
    three_nodes.run_until(lambda: three_nodes.engines["n2"].members().settled)
    assert raft_id("n4") in new.shards[0].raft.membership.voters
    assert state_of(three_nodes, "n4") == "member"


def test_unreachable_node_is_not_promoted() -> None:
    three_nodes = settled()
    ask(three_nodes, "add", "n4", 4)
    three_nodes.run_until(lambda: three_nodes.engines["n2"].members().settled)
    code, text = ask(three_nodes, "promote", "n4")
    assert code == 406
    assert "cannot be reached at here:4" in text


def test_invalid_membership_changes_are_rejected_with_explanation() -> None:
    three_nodes = settled()
    for kind, name, port, code, part in (
        ("add", "n 4", 4, 502, "not a valid node name"),
        ("add", "n4", 70_000, 502, "not a valid address"),
        ("add", "n4", 1, 406, "is already used by n1"),
        ("add", "n1", 9, 406, "already exists at here:1 (state: member)"),
        ("promote", "n9", 0, 404, "nodes are n1, n2, n3"),
        ("remove", "n9", 0, 404, "nodes are n1, n2, n3"),
    ):
        answer = ask(three_nodes, kind, name, port)
        assert answer[0] == code, answer
        assert part in answer[1], answer
    assert three_nodes.engines["n2"].members().version == 1


def test_address_of_leaving_node_can_be_reused_after_waiting() -> None:
    three_nodes = settled()
    del three_nodes.engines["n1"]
    three_nodes.run(100)
    assert ask(three_nodes, "remove", "n1")[0] == OK
    assert ask(three_nodes, "add", "n4", 1) == (
        406,
        "here:1 is already used by n1: wait until `raftmq cluster members` shows n1 as removed",
    )
    three_nodes.run_until(lambda: state_of(three_nodes, "n1", at="n2") == "removed")
    assert ask(three_nodes, "add", "n4", 1)[0] == OK


def test_removed_leader_hands_over_and_is_dismissed() -> None:
    three_nodes = settled()
    gone = leader(three_nodes)
    other = next(name for name in three_nodes.engines if name != gone)
    three_nodes.run(400)
    assert ask(three_nodes, "remove", gone, at=other)[0] == OK
    # Peers must continue their frame numbering, or the node would discard the frames as stale.
    three_nodes.run_until(lambda: three_nodes.engines[gone].verdict is not None, ticks=100)
    dismissed = three_nodes.engines[gone].verdict
    assert dismissed is not None
    assert dismissed.state is DataState.REMOVED
    assert "was removed" in dismissed.text
    assert three_nodes.engines[gone].shards[0].raft.role is not Role.LEADER
    assert state_of(three_nodes, gone, at=other) == "removed"
    assert three_nodes.engines[other].shards[0].raft.membership.voters == tuple(
        sorted(raft_id(name) for name in three_nodes.engines if name != gone)
    )
    assert ask(three_nodes, "add", gone, 9, at=other)[0] == OK, "the name can be used again"


def test_clients_of_removed_node_receive_resync() -> None:
    """Peers forget a removed node while it is silent, so its clients may miss deliveries."""
    silent = True

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        is_removed = (
            state_of(three_nodes, "n1", at=target) == "removed" if source == "n1" else False
        )
        return b"" if is_removed and silent else frame

    three_nodes = settled()
    three_nodes.send(hello())
    three_nodes.on_frame = on_frame
    assert ask(three_nodes, "remove", "n1", at="n2")[0] == OK
    others = ("n2", "n3")
    three_nodes.run_until(
        lambda: all(state_of(three_nodes, "n1", at=other) == "removed" for other in others)
    )
    three_nodes.run(5)
    three_nodes.told = []
    silent = False
    three_nodes.run_until(lambda: any(type(each) is p.Resync for each in three_nodes.told), 20)


def test_node_removed_while_down_is_dismissed_on_restart() -> None:
    three_nodes = settled()
    away = next(name for name in three_nodes.engines if name != leader(three_nodes))
    stays = leader(three_nodes)
    del three_nodes.engines[away]
    three_nodes.run(100)
    assert ask(three_nodes, "remove", away, at=stays)[0] == OK
    three_nodes.run_until(lambda: state_of(three_nodes, away, at=stays) == "removed")
    back = three_nodes.start(away)
    three_nodes.run_until(lambda: back.verdict is not None)


def test_removal_is_rejected_while_another_node_is_down() -> None:
    three_nodes = settled()
    stays = leader(three_nodes)
    away, other = sorted(name for name in three_nodes.engines if name != stays)
    del three_nodes.engines[away]
    three_nodes.run(100)
    code, text = ask(three_nodes, "remove", other, at=stays)
    assert code == 406
    assert f"{away} cannot be reached" in text
    assert state_of(three_nodes, other, at=stays) == NodeState.MEMBER.value


def test_known_node_with_empty_disk_is_dismissed() -> None:
    three_nodes = settled()
    wiped = next(name for name in three_nodes.engines if name != leader(three_nodes))
    three_nodes.disks[wiped] = MemoryStore(voters(three_nodes.configs[wiped]), b"another disk")
    engine = three_nodes.start(wiped)
    three_nodes.run_until(lambda: engine.verdict is not None)
    assert engine.verdict is not None
    assert engine.verdict.state is DataState.EMPTY
    assert engine.shards[0].applied == 0, "the node applied no entries"


def test_founder_with_empty_disk_is_distrusted_after_power_loss_in_new_cluster() -> None:
    """The entry that registers the disk is the last one, so no later write saves its commit."""
    three_nodes = ThreeNodes(without=["n3"])
    survivor = next(name for name in three_nodes.engines if name != leader(three_nodes))
    three_nodes.start("n3")
    three_nodes.run_until(
        lambda: all(node.known for node in three_nodes.engines[survivor].members().nodes)
    )
    three_nodes.engines.clear()
    three_nodes.disks["n3"] = MemoryStore(voters(three_nodes.configs["n3"]), b"another disk")
    three_nodes.logs.clear()
    for name in (survivor, "n3"):
        three_nodes.start(name)
    three_nodes.run(200)
    assert not any("is now the leader" in line for line in three_nodes.logs)
    assert any("ignoring node 'n3'" in line for line in three_nodes.logs)


def test_removed_node_with_empty_disk_is_dismissed_after_its_peers_restart() -> None:
    """The peers dispute the new disk ID, and then restart from checkpoints without the old one."""
    three_nodes = settled(replay_commands_max=1)
    stays = leader(three_nodes)
    wiped, other = sorted(name for name in three_nodes.engines if name != stays)
    cut = [{wiped, other}]
    three_nodes.on_frame = lambda source, target, frame: b"" if {source, target} in cut else frame
    three_nodes.disks[wiped] = MemoryStore(voters(three_nodes.configs[wiped]), b"another disk")
    engine = three_nodes.start(wiped)
    three_nodes.run_until(lambda: any("ignoring its peers" in line for line in three_nodes.logs))
    cut.append({wiped, stays})
    three_nodes.run(100)
    assert ask(three_nodes, "remove", wiped, at=stays)[0] == OK
    three_nodes.run_until(lambda: state_of(three_nodes, wiped, at=other) == "removed")
    three_nodes.run(100)
    for name in (stays, other):
        three_nodes.start(name)
    three_nodes.run(100)
    assert engine.verdict is None

    cut.clear()
    three_nodes.run_until(lambda: engine.verdict is not None)
    assert engine.verdict.state is DataState.REMOVED and "was removed" in engine.verdict.text
    assert engine.shards[0].applied == 0


_numbers = itertools.count(1)


def frame_of(three_nodes: ThreeNodes, name: str, disk: bytes, *records: AnyRecord) -> bytes:
    peer = (
        three_nodes.configs["n1"].peer(name) if name in ("n1", "n2", "n3") else Peer(name, "h", 9)
    )
    return encode_peer_frame(
        PeerFrame(
            three_nodes.configs["n1"].cluster_id,
            name,
            1 << 60,
            next(_numbers),
            0,
            "c:1",
            list(records),
            disk,
            f"{peer.host}:{peer.peer_port}",
            features=NEWEST,
        )
    )


def acknowledgement(three_nodes: ThreeNodes, at: str, sender: str) -> RaftRecord:
    """Return a false acknowledgment from `sender` of the entire log of shard 0."""
    raft = three_nodes.engines[at].shards[0].raft
    reply = AppendReply(raft_id(sender), raft.id, raft.term, raft.last_index)
    return RaftRecord(0, 1, encode_message(reply))


def match_of(three_nodes: ThreeNodes, at: str, member: str) -> int:
    progress = three_nodes.engines[at].shards[0].raft.status().progress[raft_id(member)]
    return progress.match


def test_acknowledgment_from_different_disk_is_ignored() -> None:
    three_nodes = settled()
    at = leader(three_nodes)
    other = next(name for name in three_nodes.engines if name != at)
    del three_nodes.engines[other]
    raft = three_nodes.engines[at].shards[0].raft
    raft.propose(b"")
    three_nodes.run(2)
    before = match_of(three_nodes, at, other)
    assert before < raft.last_index
    lie = acknowledgement(three_nodes, at, other)
    three_nodes.engines[at].peer_frame(frame_of(three_nodes, other, b"another disk", lie))
    assert match_of(three_nodes, at, other) == before
    three_nodes.engines[at].peer_frame(
        frame_of(three_nodes, other, f"disk of {other}".encode(), lie)
    )
    assert match_of(three_nodes, at, other) == raft.last_index, (
        "control: the registered disk counts"
    )


def test_unlisted_node_may_send_requests_but_its_replies_are_ignored() -> None:
    """The local member list may be stale, so a leader from a newer list must be accepted."""
    three_nodes = settled()
    at = next(name for name in three_nodes.engines if name != leader(three_nodes))
    engine = three_nodes.engines[at]
    raft = engine.shards[0].raft
    asked = VoteRequest(raft_id("n7"), raft.id, raft.term + 5, 1 << 30, raft.term, True)
    engine.peer_frame(frame_of(three_nodes, "n7", b"d", RaftRecord(0, 1, encode_message(asked))))
    assert raft.term == asked.term
    assert engine.endpoints()["n7"] == ("h", 9)
    lie = AppendReply(raft_id("n7"), raft.id, raft.term + 5, 1)
    engine.peer_frame(frame_of(three_nodes, "n7", b"d", RaftRecord(0, 1, encode_message(lie))))
    assert raft.term == asked.term, "the reply must be ignored"


@pytest.mark.parametrize("endpoint", ["h:" + "9" * 5000, "h:65536", "h:0", "a b:1", ":1", "h"])
def test_invalid_advertised_endpoint_is_ignored(endpoint: str) -> None:
    three_nodes = settled()
    engine = three_nodes.engines["n1"]
    frame = decode_peer_frame(frame_of(three_nodes, "n7", b"d"))
    engine.peer_frame(encode_peer_frame(msgspec.structs.replace(frame, endpoint=endpoint)))
    assert "n7" not in engine.endpoints()
    known = msgspec.structs.replace(
        decode_peer_frame(frame_of(three_nodes, "n3", b"disk of n3")), endpoint=endpoint
    )
    before = engine.endpoints()["n3"]
    for name in ("n1", "n2"):
        three_nodes.engines[name].peer_frame(encode_peer_frame(known))
    three_nodes.run(20)
    assert engine.endpoints()["n3"] == before


def test_frames_from_another_cluster_are_dropped() -> None:
    three_nodes = settled()
    frame = decode_peer_frame(frame_of(three_nodes, "n3", b"disk of n3"))
    before = three_nodes.engines["n1"].counters.malformed_frames
    other = encode_peer_frame(
        PeerFrame(b"other", *(getattr(frame, f) for f in frame.__struct_fields__[1:]))
    )
    three_nodes.engines["n1"].peer_frame(other)
    assert three_nodes.engines["n1"].counters.malformed_frames == before + 1


def test_peers_that_moved_while_down_are_found_through_settings() -> None:
    three_nodes = settled()
    moved = tuple(Peer(name, "there", port) for port, name in enumerate(("n1", "n2", "n3"), 1))
    config = Config(node_id="n1", cluster_nodes=moved, peer_port=1, shards=2)
    engine = Engine(
        config,
        boot=7,
        now_ms=0,
        store=three_nodes.disks["n1"],
        random=random.Random(1),
        cluster_id=config.cluster_id,
    )
    seen = [engine.endpoints()["n2"]]
    for tick in range(1, 300):
        engine.tick(50 * tick)
        if engine.has_work():
            three_nodes.disks["n1"].write(engine.begin(0))
            engine.acknowledge_writes()
            engine.end()
        seen.append(engine.endpoints()["n2"])
    assert set(seen) == {("there", 2)}, "the original cluster may run at the stored addresses"


def restart(three_nodes: ThreeNodes, host: str) -> int:
    """Restart all nodes at `host` and return the number of ticks until all are ready.

    A frame is delivered only if its sender has the target's current address.
    """

    def carry(source: str, target: str, frame: bytes) -> bytes:
        port = three_nodes.configs[target].peer_port
        return frame if three_nodes.engines[source].endpoints().get(target) == (host, port) else b""

    names = tuple(three_nodes.engines)
    nodes = tuple(Peer(name, host, three_nodes.configs[name].peer_port) for name in names)
    three_nodes.engines.clear()
    three_nodes.on_frame = carry
    for name in names:
        three_nodes.configs[name] = dataclasses.replace(
            three_nodes.configs[name], cluster_nodes=nodes
        )
        three_nodes.start(name)
    began_ms = three_nodes.now_ms
    three_nodes.run_until(
        lambda: all(e.readiness()[0] for e in three_nodes.engines.values()), ticks=2000
    )
    return (three_nodes.now_ms - began_ms) // three_nodes.configs["n1"].tick_ms


def test_relocated_cluster_becomes_ready_as_fast_as_restarted_one() -> None:
    three_nodes = settled(shards=8)
    election_ticks = 2 * three_nodes.configs["n1"].election_ticks
    assert restart(three_nodes, "here") <= 2 * election_ticks
    assert restart(three_nodes, "there") <= 2 * election_ticks
    three_nodes.run_until(
        lambda: all(
            node.address.startswith("there:")
            for engine in three_nodes.engines.values()
            for node in engine.members().nodes
        )
    )


def test_advertised_address_updates_member_list() -> None:
    three_nodes = settled()
    away = next(name for name in three_nodes.engines if name != leader(three_nodes))
    at = leader(three_nodes)
    config = three_nodes.configs[away]
    three_nodes.configs[away] = Config(
        node_id=away,
        cluster_nodes=tuple(
            Peer(peer.id, "there" if peer.id == away else peer.host, peer.peer_port)
            for peer in config.cluster_nodes
        ),
        peer_port=config.peer_port,
        shards=2,
    )
    three_nodes.start(away)
    port = config.peer_port
    three_nodes.run_until(lambda: three_nodes.engines[at].endpoints()[away] == ("there", port))


@pytest.mark.slow
def test_replicas_move_to_new_node_and_back_after_its_removal() -> None:
    """A replica that returns to a node must not inherit its earlier votes and acknowledgments."""
    three_nodes = settled(shards=6)
    three_nodes.send(hello())
    names = [f"q{number}" for number in range(12)]
    three_nodes.send(*(p.DeclareQueue(1 + n, name) for n, name in enumerate(names)))
    three_nodes.send(*(p.Publish(30 + n, "", q, True, 0, None, b"1") for n, q in enumerate(names)))
    ask(three_nodes, "add", "n4", 4)
    new = start_new(three_nodes, "n4", 4)
    three_nodes.run_until(lambda: new.shards[0].applied > 0)
    promote(three_nodes, "n4")
    three_nodes.run_until(lambda: is_settled(three_nodes))
    three_nodes.run(10)
    moved = set(new.shards) - {0}
    assert moved, "nothing has moved"
    for number in moved:
        former_consumers = [
            name for name, engine in three_nodes.engines.items() if number in engine.shards
        ]
        assert len(former_consumers) == 3, "a former replica was not deleted"
    given_up = {n: set(range(6)) - set(three_nodes.engines[n].shards) for n in ("n1", "n2", "n3")}
    assert any(given_up.values())

    assert ask(three_nodes, "remove", "n4")[0] == OK
    three_nodes.run_until(lambda: new.verdict is not None)
    del three_nodes.engines["n4"]
    three_nodes.run_until(lambda: is_settled(three_nodes))
    three_nodes.send(*(p.Publish(60 + n, "", q, True, 0, None, b"2") for n, q in enumerate(names)))
    three_nodes.run_until(
        lambda: all(
            len({three_nodes.engines[name].shards[number].applied for name in ("n1", "n2", "n3")})
            == 1
            for number in range(6)
        )
    )
    for number in range(6):
        shards = [three_nodes.engines[name].shards[number] for name in ("n1", "n2", "n3")]
        assert len({shard.machine.state_hash() for shard in shards}) == 1, number
        assert len({shard.raft.membership for shard in shards}) == 1, number
        assert len(shards[0].raft.membership.voters) == 3, number
    for name, numbers in given_up.items():
        for number in numbers:
            hard_state, _ = three_nodes.disks[name].storages[number].initial_state()
            assert hard_state.floor_index > 0


def test_returning_replica_does_not_leave_shard_without_leader() -> None:
    """The replica returns in the next term, which makes the leader step down."""
    nodes = settled()
    ask(nodes, "replicas", "", replicas=2)
    engines = nodes.engines.values()
    nodes.run_until(lambda: is_settled(nodes) and sum(1 in each.shards for each in engines) == 2)
    shard = nodes.engines[leader(nodes, 1)].shards[1]
    term, ticks_without_leader = shard.raft.term, 0
    assert ask(nodes, "replicas", "", replicas=3)[0] == OK
    for _ in range(100):
        nodes.run(1)
        ticks_without_leader += not any(1 in led_by(nodes, name) for name in nodes.engines)
    assert shard.raft.term > term and len(shard.raft.membership.voters) == 3
    assert ticks_without_leader <= 2


def test_leaving_node_gives_up_metadata_shard_last() -> None:
    """The node needs shard 0 to learn that it must hand over the other shards."""
    three_nodes = settled(shards=6)
    gone = leader(three_nodes, 3)
    at = next(name for name in three_nodes.engines if name != gone)
    changes = three_nodes.engines[at].changes
    changes.poll(changes.begin("remove", gone, "", 0))
    for _ in range(400):
        three_nodes.run(1)
        lead = three_nodes.engines[leader(three_nodes, 0)] if _leads(three_nodes, 0) else None
        if lead is not None and raft_id(gone) not in lead.shards[0].raft.membership.voters:
            break
        changes.poll(1)
    else:
        raise AssertionError("it never left shard 0")
    others = [engine for name, engine in three_nodes.engines.items() if name != gone]
    for number in range(1, 6):
        (led,) = [e.shards[number] for e in others if e.shards[number].in_service]
        assert raft_id(gone) not in led.raft.membership.voters, f"shard {number} still has it"


def _leads(three_nodes: ThreeNodes, shard: int) -> bool:
    return any(engine.shards[shard].in_service for engine in three_nodes.engines.values())


def test_frame_meant_for_replaced_node_does_not_dismiss_its_successor() -> None:
    """A peer with a stale member list may send such frames after a node was replaced."""
    three_nodes = settled()
    old: list[bytes] = []

    def overhear(source: str, target: str, frame: bytes) -> bytes:
        if (source, target) == ("n2", "n3"):
            old.append(frame)
        return frame

    three_nodes.on_frame = overhear
    three_nodes.run_until(lambda: bool(old))
    engine = start_new(three_nodes, "n6", 4)
    before = engine.counters.malformed_frames
    engine.peer_frame(old[-1])
    assert engine.verdict is None
    assert engine.counters.malformed_frames == before + 1
    three_nodes.engines["n3"].peer_frame(old[-1])
    assert three_nodes.engines["n3"].verdict is None


def send_frame_for_other_disk(three_nodes: ThreeNodes, at: str, sender: str) -> None:
    """Deliver a frame from `sender` to node `at` that is addressed to a different disk."""
    frame = decode_peer_frame(frame_of(three_nodes, sender, f"disk of {sender}".encode()))
    wrong = msgspec.structs.replace(frame, target_disk=b"x" * 16)
    three_nodes.engines[at].peer_frame(encode_peer_frame(wrong))


def test_frames_for_different_disk_do_not_dismiss_registered_node() -> None:
    three_nodes = settled()
    three_nodes.send(hello())
    for sender in ("n2", "n3"):
        send_frame_for_other_disk(three_nodes, "n1", sender)
    three_nodes.run(20)
    assert three_nodes.engines["n1"].verdict is None
    assert three_nodes.send(p.DeclareQueue(1, "q")), "the node keeps serving"


def test_frame_for_different_disk_does_not_dismiss_unregistered_node() -> None:
    three_nodes = ThreeNodes()
    assert not three_nodes.engines["n1"].members().nodes[0].known, "the disk is already registered"
    send_frame_for_other_disk(three_nodes, "n1", "n2")
    three_nodes.run_until(
        lambda: all(node.known for node in three_nodes.engines["n1"].members().nodes)
    )
    assert three_nodes.engines["n1"].verdict is None


def test_dismissal_by_one_peer_is_ignored_while_leader_is_reachable() -> None:
    three_nodes = settled()
    at = next(name for name in three_nodes.engines if name != leader(three_nodes))
    said = Dismissed(0, "removed", f"disk of {at}".encode())
    sender = next(name for name in three_nodes.engines if name not in (at, leader(three_nodes)))
    for _ in range(15):
        frame = frame_of(three_nodes, sender, f"disk of {sender}".encode(), said)
        three_nodes.engines[at].peer_frame(frame)
        three_nodes.run(20)
    assert three_nodes.engines[at].verdict is None


def test_no_leader_is_elected_while_wiped_node_awaits_dismissal() -> None:
    """One peer is down, and the other cannot immediately dismiss the wiped node on its own."""
    three_nodes = settled()
    first = leader(three_nodes)
    wiped, away = sorted(name for name in three_nodes.engines if name != first)
    del three_nodes.engines[wiped], three_nodes.engines[away]
    three_nodes.disks[wiped] = MemoryStore(voters(three_nodes.configs[wiped]), b"another disk")
    engine = three_nodes.start(wiped)
    three_nodes.run(100)
    assert engine.verdict is None
    assert not any(_leads_any(each) for each in three_nodes.engines.values())
    three_nodes.run_until(lambda: engine.verdict is not None)
    assert engine.verdict is not None
    assert engine.verdict.state is DataState.EMPTY


def _leads_any(engine: Engine) -> bool:
    return any(shard.in_service for shard in engine.shards.values())


def test_each_node_reports_dashboard_addresses_of_all_nodes() -> None:
    three_nodes = ThreeNodes(http_host="0.0.0.0")
    three_nodes.run(5)
    for engine in three_nodes.engines.values():
        pages = {node.node: node.page for node in engine.members().nodes}
        assert pages == {"n1": "n1:7652", "n2": "n2:7652", "n3": "n3:7652"}
