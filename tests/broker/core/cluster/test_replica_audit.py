"""Tests for consistency audits: only a replica that differs from the majority stops."""

import msgspec
import pytest

from broker import protocol as p
from broker.config import raft_id
from broker.core.shard import machine as machines
from broker.errors import Code, StateDiffers
from broker.services.queues.machine import QueueMachine
from broker.wire.peers import StateHash, decode_peer_frame, encode_peer_frame
from tests.broker.three_nodes import NODES, ThreeNodes, hello

QUEUES = 1  # the shard that holds the queues
PERIOD = 30  # in ticks; longer than the audit interval


def trio_with_messages() -> ThreeNodes:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    three_nodes.send(*(p.Publish(2 + n, "", "q", False, 0, None, b"x") for n in range(10)))
    three_nodes.run(2 * PERIOD)  # Let the audit cover all entries so far.
    return three_nodes


def audits(three_nodes: ThreeNodes, name: str) -> tuple[int, int, int]:
    counters = three_nodes.engines[name].counters
    return counters.audits, counters.audits_equal, counters.audits_different


def publish(three_nodes: ThreeNodes) -> None:
    three_nodes.send(p.Publish(50, "", "q", False, 0, None, b"y"))


def lose_a_message(three_nodes: ThreeNodes, name: str) -> None:
    """Drop a message from one node's in-memory state, as memory corruption would."""
    machine = three_nodes.engines[name].shards[QUEUES].machine
    (queue,) = machine[QueueMachine]._state.queues.values()
    queue.by_priority[0].take()  # type: ignore[union-attr]


def test_identical_replicas_pass_audit() -> None:
    three_nodes = trio_with_messages()
    before = {name: audits(three_nodes, name) for name in NODES}
    assert min(before.values()) >= (2, 4, 0)  # two shards, two peers
    publish(three_nodes)
    three_nodes.run(2 * PERIOD)
    assert not three_nodes.ended
    for name, (hashed, equal, different) in before.items():
        assert audits(three_nodes, name) == (hashed + 1, equal + 2, different)


def test_unchanged_shards_are_not_audited() -> None:
    three_nodes = trio_with_messages()
    before = [audits(three_nodes, name) for name in NODES]
    commits = {n: s.raft.commit for n, s in three_nodes.engines["n1"].shards.items()}
    three_nodes.run(4 * PERIOD)
    assert [audits(three_nodes, name) for name in NODES] == before
    assert {n: s.raft.commit for n, s in three_nodes.engines["n1"].shards.items()} == commits


def audits_in_3_s(three_nodes: ThreeNodes) -> int:
    before = audits(three_nodes, "n1")[0]
    for number in range(3000 // three_nodes.configs["n1"].tick_ms):
        three_nodes.send(p.Publish(1_000_000 + number, "", "q", False, 0, None, b"y"))
        three_nodes.run(1)
    return audits(three_nodes, "n1")[0] - before


@pytest.mark.slow
def test_large_state_is_audited_less_often() -> None:
    three_nodes = ThreeNodes(audit_ms=200)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    assert audits_in_3_s(three_nodes) > 10
    for at in range(2, 30_000, 1000):
        three_nodes.send(*(p.Publish(at + n, "", "q", False, 0, None, b"x") for n in range(1000)))
    three_nodes.run(PERIOD)
    assert 0 < audits_in_3_s(three_nodes) < 5  # The state is about 256 KiB.


def test_audit_interval_of_zero_disables_audits() -> None:
    three_nodes = ThreeNodes(audit_ms=0)
    three_nodes.run(10 * PERIOD)
    assert audits(three_nodes, "n1") == (0, 0, 0)


def stops_alone(odd: str) -> None:
    three_nodes = trio_with_messages()
    lose_a_message(three_nodes, odd)
    publish(three_nodes)
    three_nodes.run(2 * PERIOD)
    assert list(three_nodes.ended) == [odd]
    error = three_nodes.ended[odd]
    assert isinstance(error, StateDiffers)
    assert error.shard == QUEUES
    text = str(error)
    assert f"shard {QUEUES} on node {odd} after entry {error.index}" in text
    assert "`raftmq node rebuild`" in text and "data directory for inspection" in text
    others = [name for name in NODES if name != odd]
    three_nodes.run(100)
    if "n1" in others:
        answers = three_nodes.send(p.Publish(51, "", "q", False, 0, None, b"y"))
        three_nodes.run(5)
        assert p.Confirmed((51,)) in answers + three_nodes.told
    assert all(three_nodes.engines[name].readiness()[0] for name in others)
    three_nodes.run(2 * PERIOD)  # An audit without the stopped node must not clear the warning.
    for name in others:
        signs = three_nodes.engines[name].status().signs
        assert signs.audits_different == audits(three_nodes, name)[2] > 0


def test_diverged_node_reports_its_hash_even_if_it_hashes_last() -> None:
    for name in NODES:
        stops_alone(name)


def test_only_diverged_follower_stops() -> None:
    three_nodes = trio_with_messages()
    leader = three_nodes.engines["n1"].shards[QUEUES].raft.leader
    stops_alone(next(n for n in NODES if raft_id(n) != leader))


def test_only_diverged_leader_stops() -> None:
    three_nodes = trio_with_messages()
    leader = three_nodes.engines["n1"].shards[QUEUES].raft.leader
    stops_alone(next(n for n in NODES if raft_id(n) == leader))


def test_divergence_without_majority_is_logged_and_stops_no_node() -> None:
    three_nodes = trio_with_messages()
    del three_nodes.engines["n3"]
    three_nodes.run(60)
    lose_a_message(three_nodes, "n2")
    publish(three_nodes)
    three_nodes.run(2 * PERIOD)
    assert not three_nodes.ended
    assert audits(three_nodes, "n1")[2] == audits(three_nodes, "n2")[2] == 1
    lines = [line for line in three_nodes.logs if "differ after entry" in line]
    assert len(lines) == 2 and all(
        "an operator must compare the replicas" in line for line in lines
    )


def trio_with_rejection(**on_n3: object) -> ThreeNodes:
    """Return audited nodes with a cached rejection, whose given fields differ on n3."""
    three_nodes = trio_with_messages()
    three_nodes.send(p.DeclareExchange(20, "amq.own", "direct"))
    three_nodes.run(2)
    (session,) = three_nodes.engines["n3"].shards[0].machine._sessions.values()
    session.done[20] = msgspec.structs.replace(session.done[20], **on_n3)
    three_nodes.send(p.DeclareQueue(21, "other"))
    three_nodes.run(2 * PERIOD)
    return three_nodes


def test_rejection_message_is_in_checkpoint_but_not_in_hash() -> None:
    three_nodes = trio_with_rejection(text="other words")
    assert not three_nodes.ended
    assert [audits(three_nodes, name)[2] for name in NODES] == [0, 0, 0]
    n1, _, n3 = (three_nodes.engines[name].shards[0].machine for name in NODES)
    assert n1.state_hash() == n3.state_hash()
    assert n1.snapshot() != n3.snapshot()
    n1.restore(n3.snapshot())
    assert msgspec.msgpack.encode((20, 2, 403, "other words")) in n1.snapshot()  # as released


def test_replica_with_different_rejection_code_stops() -> None:
    assert list(trio_with_rejection(code=Code.NOT_FOUND).ended) == ["n3"]


def test_hashes_in_different_format_are_not_compared() -> None:
    """During a rolling upgrade, nodes of two versions must not consider each other corrupt."""

    def by_a_later_version(source: str, target: str, data: bytes) -> bytes:
        frame = decode_peer_frame(data)
        for at, record in enumerate(frame.records):
            if isinstance(record, StateHash):
                later = machines.HASH_FORMAT + 1
                frame.records[at] = StateHash(
                    record.group, record.incarnation, record.index, later, b"another hash"
                )
        return encode_peer_frame(frame)

    three_nodes = trio_with_messages()
    before = [audits(three_nodes, name) for name in NODES]
    three_nodes.on_frame = by_a_later_version
    publish(three_nodes)
    three_nodes.run(2 * PERIOD)
    assert not three_nodes.ended
    assert [audits(three_nodes, name) for name in NODES] == [(n + 1, e, d) for n, e, d in before]


def test_entries_replayed_after_restart_are_not_audited_again() -> None:
    three_nodes = trio_with_messages()
    del three_nodes.engines["n3"]
    three_nodes.start("n3")
    three_nodes.run(1)
    engine = three_nodes.engines["n3"]
    three_nodes.run_until(lambda: engine.readiness()[0])
    leader = three_nodes.engines["n1"].shards[QUEUES]
    three_nodes.run_until(lambda: engine.shards[QUEUES].applied == leader.applied)
    assert engine.counters.audits == 0
    publish(three_nodes)
    three_nodes.run(2 * PERIOD)
    assert engine.counters.audits == 1 and engine.counters.audits_equal == 2
