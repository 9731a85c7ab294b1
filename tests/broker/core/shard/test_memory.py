"""Tests for when memory-only queues keep and release message bodies."""

import msgspec
import pytest

from broker import protocol as p
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.core.shard.memory import MemoryShard
from broker.protocol import MEMORY_SHARD
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.services.queues.metrics import QueueCounts
from broker.services.queues.state_view import QueueStateView
from broker.wire.base import SessionDown
from broker.wire.commands import Enqueue, Fetch, QueueCreate, Settle, Tick, Transferred
from broker.wire.effects import Confirm, MessageFetched
from broker.wire.queues import QueueTally
from broker.wire.resends import RESEND_LOGGED
from broker.wire.settings import QueueSettings
from tests.broker.three_nodes import ThreeNodes, hello

QUEUE = 7
SESSION = 9


def memory_shard() -> MemoryShard:
    machine = ShardMachine(
        MACHINES, shard=MEMORY_SHARD, shards=2, limits=Limits(), place=lambda *name: 1
    )
    shard = MemoryShard(machine, machine[QueueMachine].view, messages_max=10)
    shard.apply(0, QueueCreate(QUEUE, 0, None))
    return shard


def enqueue(seq: int, floor: int = 1) -> Enqueue:
    return Enqueue(SESSION, seq, floor, (QUEUE,), "", "q", 0, None, b"body")


def bodies(shard: MemoryShard) -> int:
    return len(shard._bodies)


def test_repeated_publish_stores_no_extra_body() -> None:
    shard = memory_shard()
    for _ in range(50):
        shard.apply(0, enqueue(seq=1))
    assert bodies(shard) == 1
    shard.apply(0, enqueue(seq=2, floor=2))
    shard.apply(0, enqueue(seq=1, floor=2))  # below the floor, so also ignored
    assert bodies(shard) == 2


@pytest.mark.parametrize("resend", [[[[SESSION, 1]], 0, 0], [[], 5, 1000]], ids=["attempt", "step"])
def test_publish_that_a_new_session_repeats_is_queued_once(resend) -> None:
    shard = memory_shard()
    shard.apply(0, msgspec.structs.replace(enqueue(seq=1), options={RESEND_LOGGED: [[], 5, 1000]}))
    shard.apply(0, SessionDown(SESSION))
    again = msgspec.structs.replace(enqueue(1), session=10, options={RESEND_LOGGED: resend})
    assert shard.apply(5000, again) == [Confirm(10, 1)]
    assert shard.queues.length(QUEUE) == bodies(shard) == 1


def test_body_is_kept_until_message_is_settled() -> None:
    shard = memory_shard()
    shard.apply(0, enqueue(seq=1))
    (fetched,) = shard.apply(0, Fetch(SESSION, 2, 1, QUEUE))
    assert isinstance(fetched, MessageFetched)
    assert shard.message(fetched.id).payload == b"body"
    shard.apply(0, Settle(SESSION, 3, 1, QUEUE, 0, (fetched.id,)))
    assert bodies(shard) == 0


@pytest.mark.parametrize("order", [1, -1])
def test_settling_broadcast_checks_each_queue_about_twice(
    order: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every worker has a queue for gossip, so checking all of them per settlement is quadratic."""
    shard, queues, checks = memory_shard(), tuple(range(100, 300)), list[int]()
    for queue in queues:
        shard.apply(0, QueueCreate(queue, 0, None))
    shard.apply(0, Enqueue(SESSION, 1, 1, queues, "", "q", 0, None, b"body"))
    holds = QueueStateView.holds
    monkeypatch.setattr(QueueStateView, "holds", lambda *given: checks.append(1) or holds(*given))
    for queue in queues[::order]:
        (fetched,) = shard.apply(0, Fetch(SESSION, queue, 1, queue))
        assert isinstance(fetched, MessageFetched) and bodies(shard) == 1
        shard.apply(0, Settle(SESSION, 1000 + queue, 1, queue, 0, (fetched.id,)))
    assert bodies(shard) == 0 and len(checks) <= 2 * len(queues)


def limited(**settings: int | str) -> MemoryShard:
    machine = ShardMachine(
        MACHINES, shard=MEMORY_SHARD, shards=2, limits=Limits(), place=lambda *name: 1
    )
    shard = MemoryShard(machine, machine[QueueMachine].view, messages_max=10)
    shard.apply(0, QueueCreate(QUEUE, 0, None, QueueSettings(**settings)))  # type: ignore[arg-type]
    return shard


def test_bodies_are_released_after_expiry_overflow_and_transfer() -> None:
    """No command names these messages, so the sweep has to find them."""
    shard = limited(ttl_ms=100)
    for seq in range(1, 6):
        shard.apply(seq, enqueue(seq))
    shard.apply(103, Tick())
    shard.sweep()
    assert bodies(shard) == 2  # the last two have not expired yet

    shard = limited(length_max=3)
    for seq in range(1, 6):
        shard.apply(seq, enqueue(seq))
    shard.sweep()
    assert bodies(shard) == 3

    shard = limited(ttl_ms=100, dead_exchange="")
    for seq in range(1, 6):
        shard.apply(seq, enqueue(seq))
    shard.apply(200, Tick())
    shard.sweep()
    transfers = shard.machine[QueueMachine].view.pending_transfers(0, 10)
    assert [shard.message(each.id).payload for each in transfers] == 5 * [b"body"]
    shard.apply(201, Transferred(tuple(each.number for each in transfers)))
    shard.sweep()
    assert bodies(shard) == 0


@pytest.mark.slow
def test_bodies_are_bounded_without_explicit_sweep() -> None:
    shard = limited(length_max=3)
    for seq in range(1, 10_000):
        shard.apply(seq, enqueue(seq, floor=seq))
        assert bodies(shard) < 1010
    assert bodies(shard) >= 3


def test_scheduled_messages_count_toward_memory_queue_limit() -> None:
    shard = memory_shard()
    for seq in range(1, 20):
        later = msgspec.structs.replace(enqueue(seq), options={"not_before_ms": 10_000})
        shard.apply(0, later)
    assert shard.dropped == 9
    assert bodies(shard) == 10


def declared(three_nodes: ThreeNodes, **arguments: object) -> None:
    """Declare the memory-only queue "m" with `arguments`, and the replicated queue "dead"."""
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "dead"))
    three_nodes.send(p.DeclareQueue(2, "m", exclusive=True, arguments=arguments))


def found(three_nodes: ThreeNodes, name: str) -> list[p.Content]:
    told = three_nodes.send(p.Consume(50, 1, name, 100))
    return [
        p.decode_content(answer.payload) for answer in told if isinstance(answer, p.MessageDelivery)
    ]


def publish(three_nodes: ThreeNodes, name: str, count: int) -> None:
    for number in range(count):
        payload = p.encode_content(p.Content({}, {}, b"%d" % number))
        three_nodes.send(p.Publish(10 + number, "", name, True, 0, None, payload))


def test_memory_queue_publishes_are_counted_separately() -> None:
    three_nodes = ThreeNodes()
    declared(three_nodes)
    publish(three_nodes, "m", 3)
    publish(three_nodes, "dead", 2)
    three_nodes.run(5)
    counters = [engine.counters.of(QueueCounts) for engine in three_nodes.engines.values()]
    assert sum(each.published_in_memory for each in counters) == 3
    assert sum(each.published for each in counters) == 5


DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


def test_dead_letter_from_memory_queue_is_sent_once() -> None:
    three_nodes = ThreeNodes()
    declared(three_nodes, **{**DEAD, "x-max-length": 2})
    publish(three_nodes, "m", 5)
    three_nodes.run(30)
    contents = found(three_nodes, "dead")
    assert [content.body for content in contents] == [b"0", b"1", b"2"]
    assert [content.headers["x-first-death-reason"] for content in contents] == 3 * ["maxlen"]
    memory = three_nodes.engines["n1"]._cluster.memory
    assert len(memory._bodies) == 2
    assert not memory.machine[QueueMachine].view.pending_transfers(0, 1)


def test_dead_letter_reaches_memory_queue() -> None:
    three_nodes = ThreeNodes(shards=4)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "dead", exclusive=True))
    names = [f"q{number}" for number in range(6)]
    for number, name in enumerate(names):
        arguments = {**DEAD, "x-message-ttl": 0}
        three_nodes.send(p.DeclareQueue(2 + number, name, arguments=arguments))
        payload = p.encode_content(p.Content({}, {}, name.encode()))
        three_nodes.send(p.Publish(10 + number, "", name, True, 0, None, payload))
    three_nodes.run(30)
    assert sorted(content.body.decode() for content in found(three_nodes, "dead")) == names
    for engine in three_nodes.engines.values():
        assert not any(
            shard.machine[QueueMachine].view.pending_transfers(0, 1)
            for shard in engine.shards.values()
        )
    three_nodes.run(30)  # The source shard must not be mistaken for an ended session.
    assert -2 in three_nodes.engines["n1"]._cluster.memory.machine.sessions


def test_cyclic_dead_letters_are_dropped_from_memory_queue() -> None:
    three_nodes = ThreeNodes()
    declared(three_nodes, **{**DEAD, "x-dead-letter-routing-key": "m", "x-message-ttl": 0})
    publish(three_nodes, "m", 3)
    three_nodes.run(30)
    memory = three_nodes.engines["n1"]._cluster.memory
    (queue,) = memory.machine[QueueMachine].view.queues()
    assert memory.machine[QueueMachine].view.tally(queue) == QueueTally()
    assert not memory._bodies
