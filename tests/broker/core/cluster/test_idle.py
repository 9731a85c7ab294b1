"""Tests that an idle cluster sends fewer heartbeats but still detects a failed leader."""

import pytest

from broker import protocol as p
from broker.server.engine import IDLE_HEARTBEAT_TICKS
from broker.server.tick_schedule import IDLE_TICKS_MAX
from broker.wire.commands import Outcome, Tick
from broker.wire.peers import RaftRecord, decode_peer_frame
from broker.wire.pressure import DISK, Gauge
from broker.wire.unique import UNIQUE
from raftlog.leader import RANKING_HEARTBEATS
from raftlog.messages import HeartbeatRequest, decode_message
from tests.broker.three_nodes import NODES, ThreeNodes, hello

WHILE_TICKS = 10 * IDLE_HEARTBEAT_TICKS


def heartbeats(three_nodes: ThreeNodes) -> int:
    """Return the number of heartbeats for shard 1 that arrive within `WHILE_TICKS`."""
    count = 0

    def count_records(source: str, target: str, frame: bytes) -> bytes:
        nonlocal count
        for record in decode_peer_frame(frame).records:
            if isinstance(record, RaftRecord) and record.group == 1:
                count += isinstance(decode_message(record.message), HeartbeatRequest)
        return trio_frame(source, target, frame)

    trio_frame, three_nodes.on_frame = three_nodes.on_frame, count_records
    three_nodes.run(WHILE_TICKS)
    three_nodes.on_frame = trio_frame
    return count


def test_idle_leaders_send_quarter_of_usual_heartbeats() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(2 * IDLE_HEARTBEAT_TICKS)
    terms = {number: three_nodes.leader_replica(number).raft.term for number in (0, 1)}
    beats = 2 * WHILE_TICKS // three_nodes.configs["n1"].heartbeat_ticks
    assert beats // 5 <= heartbeats(three_nodes) <= beats // 3
    assert terms == {number: three_nodes.leader_replica(number).raft.term for number in (0, 1)}

    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"), p.Publish(2, "", "q", False, 0, None, b"x"))
    assert (
        three_nodes.leader_replica(1).raft.commit == three_nodes.leader_replica(1).raft.last_index
    )
    for engine in three_nodes.engines.values():  # Every replica still learns of the commit.
        three_nodes.run(IDLE_HEARTBEAT_TICKS)
        assert engine.shards[1].applied == three_nodes.leader_replica(1).applied


@pytest.mark.smoke
@pytest.mark.parametrize("node", NODES)
def test_silent_leader_in_idle_cluster_is_replaced(node: str) -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(4 * IDLE_HEARTBEAT_TICKS)
    silent = three_nodes.engines.pop(node)
    led = [number for number, shard in silent.shards.items() if shard.in_service]
    three_nodes.run(2 * three_nodes.configs["n1"].election_ticks)
    assert all(three_nodes.leader_of(number) in three_nodes.engines for number in led)


def test_idle_node_batches_ticks_until_timer_is_due() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(2 * IDLE_HEARTBEAT_TICKS)
    terms = [three_nodes.leader_replica(number).raft.term for number in (0, 1)]
    for _ in range(WHILE_TICKS):
        three_nodes.now_ms += IDLE_TICKS_MAX * three_nodes.configs["n1"].tick_ms
        for name in NODES:
            assert three_nodes.engines[name].idle_ticks() == IDLE_TICKS_MAX
            three_nodes._do(
                name,
                lambda engine: engine.tick(three_nodes.now_ms, three_nodes.now_ms, IDLE_TICKS_MAX),
            )
        three_nodes._run_until_idle()
    assert terms == [three_nodes.leader_replica(number).raft.term for number in (0, 1)]

    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    late = {"not_before_ms": three_nodes.now_ms + 2 * three_nodes.configs["n1"].tick_ms}
    three_nodes.send(p.Publish(2, "", "q", False, 0, late, b"x"))
    assert three_nodes.engines[three_nodes.leader_of(1)].idle_ticks() <= 2


def test_due_checkpoint_is_written_while_idle() -> None:
    three_nodes = ThreeNodes(replay_commands_max=20)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    three_nodes.send(*(p.Publish(seq, "", "q", False, 0, None, b"x") for seq in range(2, 40)))
    storage = three_nodes.leader_replica(1).storage
    assert storage.first_index() == 1
    for _ in range(15):
        three_nodes.now_ms += IDLE_TICKS_MAX * three_nodes.configs["n1"].tick_ms
        for engine in three_nodes.engines.values():
            engine.tick(three_nodes.now_ms, three_nodes.now_ms, IDLE_TICKS_MAX)
        three_nodes._run_until_idle()
    assert storage.first_index() > 1


@pytest.mark.parametrize("first", range(IDLE_TICKS_MAX))
def test_periodic_work_is_not_skipped_by_batched_ticks(first: int) -> None:
    three_nodes = ThreeNodes()
    cluster = three_nodes.engines["n1"]._cluster
    cluster.ticks, due = first, 0
    for _ in range(2 * IDLE_HEARTBEAT_TICKS):
        three_nodes.engines["n1"].tick(three_nodes.now_ms, three_nodes.now_ms, IDLE_TICKS_MAX)
        due += cluster.is_tick_due(10)
    assert due == (first + 2 * IDLE_HEARTBEAT_TICKS * IDLE_TICKS_MAX) // 10


def test_peer_reset_late_in_a_sleep_ends_the_sleep() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(IDLE_HEARTBEAT_TICKS)
    engine = three_nodes.engines["n1"]
    assert engine.idle_ticks() == IDLE_TICKS_MAX
    engine.peer_reset("n2")  # the node updates the time only in the iteration that follows
    engine.set_time(three_nodes.now_ms + 120, three_nodes.now_ms + 120)
    assert engine.needs_tick


def test_input_during_a_sleep_sees_the_current_wall_clock() -> None:
    three_nodes = ThreeNodes()
    engine, later_ms = three_nodes.engines["n1"], three_nodes.now_ms + 120
    engine.set_time(later_ms, later_ms)
    assert engine._cluster.unix_ms == later_ms


def test_node_does_not_sleep_past_the_expiry_of_a_cached_key() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.run(IDLE_HEARTBEAT_TICKS)
    leader = three_nodes.engines[three_nodes.leader_of(1)]
    assert leader.idle_ticks() == IDLE_TICKS_MAX
    three_nodes.send(p.PutCached(1, "prices", "tea", b"4", ttl_ms=120))
    assert leader.needs_tick


def test_new_leader_does_not_sleep_past_a_timer() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    soon = {"not_before_ms": three_nodes.now_ms + 1060}
    three_nodes.send(p.Publish(2, "", "q", False, 0, soon, b"x"))
    three_nodes.run(1000 // three_nodes.configs["n1"].tick_ms)
    heir = next(each for each in three_nodes.engines.values() if not each.shards[1].in_service)
    assert heir.idle_ticks() == IDLE_TICKS_MAX
    three_nodes.leader_replica(1).raft.transfer_leader(heir.shards[1].raft.id)
    three_nodes._run_until_idle()
    assert heir.shards[1].in_service and heir.needs_tick


@pytest.mark.parametrize("waiting", [0, 1])
def test_task_end_waits_for_a_tick_only_if_no_task_needs_its_running_slot(waiting: int) -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q", arguments={"x-running": 1}), p.Consume(2, 1, "q", 5))
    tasks = [p.Publish(3 + each, "", "q", False, 0, None, b"x") for each in range(1 + waiting)]
    (task,) = [each for each in three_nodes.send(*tasks) if isinstance(each, p.MessageDelivery)]
    three_nodes.send(p.SettleMessages(5, 1, task.queue, Outcome.BEGUN, (task.id,)))
    three_nodes.flushes_at_once = False
    three_nodes.send(p.SettleMessages(6, 1, task.queue, Outcome.ENDED, (task.id,), may_wait=True))
    assert three_nodes.engines[three_nodes.leader_of(1)].low_priority is bool(waiting)


@pytest.mark.parametrize("waiting", [0, 1])
def test_task_end_waits_for_a_tick_only_if_no_unique_call_waits_for_it(waiting: int) -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"), p.Consume(2, 1, "q", 5))
    payload = p.encode_content(p.Content({}, {UNIQUE: "page"}, b"x"))
    frames = three_nodes.send(p.Publish(3, "", "q", False, 0, None, payload))
    (task,) = [each for each in frames if isinstance(each, p.MessageDelivery)]
    if waiting:
        three_nodes.send(p.Publish(4, "", "q", False, 0, None, payload))
    three_nodes.flushes_at_once = False
    three_nodes.send(p.SettleMessages(5, 1, task.queue, Outcome.ACK, (task.id,), may_wait=True))
    assert three_nodes.engines[three_nodes.leader_of(1)].low_priority is bool(waiting)


def test_ticks_before_the_leaders_message_do_not_count_toward_an_election() -> None:
    three_nodes = ThreeNodes()
    three_nodes.leader_replica(0).submit(Tick())
    three_nodes._run_until_idle()
    engine = next(each for each in three_nodes.engines.values() if not each.shards[0].in_service)
    raft = engine.shards[0].raft
    raft.set_election_timeout(IDLE_TICKS_MAX)
    engine.tick(three_nodes.now_ms, three_nodes.now_ms, IDLE_TICKS_MAX)
    assert raft.leader


def test_node_that_is_short_of_space_does_not_sleep() -> None:
    three_nodes = ThreeNodes()
    engine = three_nodes.engines["n1"]
    engine.note_resources([Gauge(resource=DISK, capacity=10 << 30, free=1 << 20, reserve=1 << 30)])
    three_nodes.run(IDLE_HEARTBEAT_TICKS)
    assert engine.pressure.level and engine.idle_ticks() == 1


def test_append_does_not_replace_the_heartbeat_of_a_read() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(IDLE_HEARTBEAT_TICKS)
    shard = three_nodes.leader_replica(0)
    shard.raft.read_index(b"read")
    shard.submit(Tick())
    shard.propose(three_nodes.now_ms, three_nodes.now_ms, shard.applied, lambda session: True)
    three_nodes._run_until_idle()
    assert not shard.raft.status().pending_reads


def test_follower_that_has_become_faster_takes_priority() -> None:
    three_nodes = ThreeNodes()
    three_nodes.flushes_at_once = False
    shard, engines = three_nodes.leader_replica(1), three_nodes.engines

    def write(ticks: int) -> list[str]:
        """Write an entry after each tick, and return the nodes that lack the last one."""
        for _ in range(ticks):
            three_nodes.run(1)
            for _ in range(2):
                shard.submit(Tick())
                three_nodes._run_until_idle()
        last = shard.raft.last_index
        return [name for name, each in engines.items() if each.shards[1].raft.last_index < last]

    (deferred,) = write(3)
    three_nodes.engines = dict(reversed(engines.items()))  # they now respond in the other order
    ticks = RANKING_HEARTBEATS * three_nodes.configs["n1"].heartbeat_ticks
    (now_deferred,) = write(ticks)
    assert now_deferred != deferred
