"""Tests that leaders propose `Tick` commands only when a timer is due."""

import pytest

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.services.queues import machine as machines
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Batch, Tick
from broker.wire.peers import AnyRecord, Forward, decode_peer_frame
from broker.wire.placement import shard_of
from raftlog.messages import EntryKind
from tests.broker.three_nodes import ThreeNodes, drop_records, hello

TICK_MS = 50
CONTENT = p.encode_content(p.Content({}, {}, b"body"))


def declared(arguments: dict[str, object] | None = None, **kinds: bool) -> ThreeNodes:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q", arguments=arguments, **kinds))
    return three_nodes


def ticks(shard: Shard) -> int:
    """Return the number of `Tick` commands in a shard's log, including uncommitted ones."""
    entries = [shard.storage.entry(i) for i in range(1, shard.raft.last_index + 1)]
    batches = [Batch(e.data) for e in entries if e.kind == EntryKind.NORMAL and e.data]
    commands = [command for batch in batches for command in batch.commands()]
    return sum(type(command) is Tick for command in commands)


def deliveries(three_nodes: ThreeNodes) -> int:
    return sum(isinstance(answer, p.MessageDelivery) for answer in three_nodes.told)


def answers(three_nodes: ThreeNodes) -> list[p.AnyAnswer]:
    return [each for each in three_nodes.told if isinstance(each, p.Replied | p.RefusedAnswer)]


def test_scheduled_message_is_delivered_on_time() -> None:
    three_nodes = declared()
    three_nodes.send(p.Consume(2, 1, "q", 10))
    options = {"not_before_ms": three_nodes.now_ms + 1000}
    three_nodes.send(p.Publish(3, "", "q", True, 0, options, CONTENT))
    three_nodes.run(19)
    assert not deliveries(three_nodes)
    three_nodes.run(2)
    assert deliveries(three_nodes) == 1
    assert ticks(three_nodes.leader_replica(1)) == 1


def test_message_due_between_ticks_does_not_wait_for_next_tick() -> None:
    three_nodes = declared()
    three_nodes.send(p.Consume(2, 1, "q", 10))
    options = {"not_before_ms": three_nodes.now_ms + 2 * TICK_MS + 7}
    three_nodes.send(p.Publish(3, "", "q", True, 0, options, CONTENT))
    leader = three_nodes.engines[three_nodes.leader_of(1)]
    three_nodes.run(1)
    assert leader.due_in_ms() is None
    three_nodes.run(1)
    assert leader.due_in_ms() == 7 and not deliveries(three_nodes)
    three_nodes.now_ms += 7
    leader.pass_time(three_nodes.now_ms)
    three_nodes.send()
    assert deliveries(three_nodes) == 1


def test_distant_timers_write_no_ticks() -> None:
    three_nodes = declared()
    for number in range(20):
        options = {"not_before_ms": three_nodes.now_ms + 3_600_000 + number}
        three_nodes.send(p.Publish(3 + number, "", "q", True, 0, options, CONTENT))
    three_nodes.run(5)
    before = three_nodes.leader_replica(1).raft.last_index
    three_nodes.run(200)
    assert three_nodes.leader_replica(1).raft.last_index - before <= 10  # only audit entries
    assert not ticks(three_nodes.leader_replica(1))


def test_no_tick_is_proposed_when_other_entries_advance_time() -> None:
    three_nodes = declared()
    three_nodes.send(p.Consume(2, 1, "q", 100))
    options = {"not_before_ms": three_nodes.now_ms + 500}
    three_nodes.send(p.Publish(3, "", "q", True, 0, options, CONTENT))
    for number in range(30):
        three_nodes.now_ms += TICK_MS
        three_nodes.send(p.Publish(4 + number, "", "q", True, 0, None, CONTENT))
    assert ticks(three_nodes.leader_replica(1)) == 0
    (queue,) = three_nodes.leader_replica(1).machine[QueueMachine].view.queues()
    assert three_nodes.leader_replica(1).machine[QueueMachine].view.tally(queue).scheduled == 0


def test_at_most_one_tick_is_uncommitted() -> None:
    """An isolated leader must not propose another `Tick` on every clock tick."""
    three_nodes = declared()
    options = {"not_before_ms": three_nodes.now_ms + 200}
    three_nodes.send(p.Publish(3, "", "q", True, 0, options, CONTENT))
    three_nodes.on_frame = lambda source, target, frame: b""
    three_nodes.run(15)
    assert ticks(three_nodes.leader_replica(1)) == 1
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(100)
    assert three_nodes.leader_replica(1).machine.due_ms() is None


def test_leader_with_slow_clock_continues_from_log_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a leader with a fast clock, more timers can be due than one entry processes."""
    monkeypatch.setattr(machines, "DUE_MAX", 2)
    three_nodes = declared()
    for number in range(9):
        options = {"not_before_ms": three_nodes.now_ms + 10_000}
        three_nodes.send(p.Publish(3 + number, "", "q", True, 0, options, CONTENT))
    (queue,) = three_nodes.leader_replica(1).machine[QueueMachine].view.queues()
    three_nodes.now_ms += 20_000
    three_nodes.send(p.Publish(30, "", "q", True, 0, None, CONTENT))
    assert three_nodes.leader_replica(1).machine[QueueMachine].view.tally(queue).scheduled == 7
    three_nodes.now_ms -= 20_000
    three_nodes.run(8)
    assert three_nodes.leader_replica(1).machine[QueueMachine].view.tally(queue).scheduled == 0


def test_queue_expires_only_when_unused() -> None:
    three_nodes = declared({"x-expires": 1000})
    topology = three_nodes.engines["n1"].shards[0].machine[MetadataMachine].topology
    for number in range(6):
        three_nodes.run(12)
        three_nodes.send(p.DeclareQueue(2 + number, "q", arguments={"x-expires": 1000}))
        assert topology.queue_named("/", "q") is not None
    three_nodes.send(p.Consume(20, 1, "q", 1))
    three_nodes.run(60)
    assert topology.queue_named("/", "q") is not None
    three_nodes.send(p.Cancel(21, 1, 1))
    three_nodes.run(30)
    assert topology.queue_named("/", "q") is None
    assert not list(three_nodes.leader_replica(1).machine[QueueMachine].view.queues())


@pytest.mark.parametrize("renewed", [False, True])
@pytest.mark.parametrize("dies", [False, True])
def test_lost_removal_of_expired_queue_is_retried(dies: bool, renewed: bool) -> None:
    """The current leader retries the removal; a declaration meanwhile creates a new queue."""
    three_nodes = ThreeNodes(shards=8)
    number = next(n for n, s in three_nodes.engines["n2"].shards.items() if n and s.in_service)
    name = next(q for q in map(str, range(1000)) if 1 + shard_of("/", q, 7) == number)
    assert three_nodes.engines["n1"].shards[0].in_service
    topology = three_nodes.engines["n1"].shards[0].machine[MetadataMachine].topology
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, name, arguments={"x-expires": 1000}))
    lost: list[AnyRecord] = []

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        opened = decode_peer_frame(frame)
        asked = [r for r in opened.records if isinstance(r, Forward) and r.shard == 0]
        if source != "n2" or not asked:
            return frame
        lost.extend(asked)
        return drop_records(frame, lambda record: record in asked)

    three_nodes.on_frame = on_frame
    three_nodes.run_until(lambda: bool(lost), 40)
    if renewed:
        three_nodes.send(p.DeclareQueue(2, name, arguments={"x-expires": 1000}))
    if dies:
        del three_nodes.engines["n2"]
    three_nodes.on_frame = lambda source, target, frame: frame
    if renewed:
        three_nodes.run(80 if dies else 0)
        # as a client retries
        three_nodes.send(p.DeclareQueue(2, name, arguments={"x-expires": 1000}))
        three_nodes.run_until(lambda: bool(answers(three_nodes)))
        three_nodes.send(p.Consume(3, 1, name, 1))
    three_nodes.run(80)
    assert (topology.queue_named("/", name) is not None) is renewed


@pytest.mark.parametrize("passive", [False, True])
def test_declaration_waits_for_pending_removal_of_expired_queue(
    passive: bool,
) -> None:
    """A confirmed declaration survives, however late the removal request arrives."""
    three_nodes = ThreeNodes(shards=8)
    number = next(n for n, s in three_nodes.engines["n2"].shards.items() if n and s.in_service)
    name = next(q for q in map(str, range(1000)) if 1 + shard_of("/", q, 7) == number)
    topology = three_nodes.engines["n1"].shards[0].machine[MetadataMachine].topology
    three_nodes.send(hello())
    arguments = {"x-expires": 1000}
    three_nodes.send(p.DeclareQueue(1, name, arguments=arguments))
    first = topology.queue_named("/", name)
    late: list[tuple[str, bytes]] = []

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        opened = decode_peer_frame(frame)
        asked = [r for r in opened.records if isinstance(r, Forward) and r.shard == 0]
        if source != "n2" or not asked:
            return frame
        late.append((target, frame))
        return drop_records(frame, lambda record: record in asked)

    three_nodes.on_frame = on_frame
    three_nodes.run_until(lambda: bool(late), 40)
    three_nodes.send(p.DeclareQueue(2, name, passive, arguments=arguments))
    three_nodes.run(20)
    assert not answers(three_nodes), "the removal is still pending"
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run_until(lambda: bool(answers(three_nodes)), 60)
    (told,) = answers(three_nodes)
    if passive:
        assert isinstance(told, p.RefusedAnswer) and told.code == Code.NOT_FOUND
        return
    assert isinstance(told, p.Replied)
    second = topology.queue_named("/", name)
    assert first is not None and second is not None and second.id != first.id
    assert p.Confirmed((3,)) in three_nodes.send(p.Publish(3, "", name, True, 0, None, CONTENT))
    for target, frame in late:
        three_nodes.engines[target].peer_frame(frame)
    three_nodes.run(8)
    assert topology.queue_named("/", name) == second
    assert three_nodes.leader_replica(number).machine[QueueMachine].view.tally(second.id).ready == 1


def test_memory_queue_expires_messages() -> None:
    three_nodes = declared({"x-message-ttl": 300}, exclusive=True)
    three_nodes.send(p.Publish(2, "", "q", True, 0, None, CONTENT))
    three_nodes.run(8)
    memory = three_nodes.engines["n1"]._cluster.memory
    (queue,) = memory.machine[QueueMachine].view.queues()
    assert memory.machine[QueueMachine].view.tally(queue).ready == 0
    three_nodes.run(25)
    assert not memory._bodies
