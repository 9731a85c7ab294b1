"""Tests for dead-letter transfers between shards during leader crashes and frame loss.

    work (shard of n2) --- rejected, expired, moved ---> dead (shard of n3)

Despite any failure in between, each message must reach its destination exactly once.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.opening import new_machine
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.services.queues.metrics import QueueCounts
from broker.services.queues.transfers import RESEND_TIMEOUT_MS
from broker.wire.commands import (
    Enqueue,
    Fetch,
    Outcome,
    QueueCreate,
    QueueDrop,
    Settle,
    encode,
)
from broker.wire.peers import (
    AnyRecord,
    Forward,
    RaftRecord,
    TransferAnswers,
    decode_peer_frame,
)
from broker.wire.placement import shard_of
from broker.wire.settings import QueueSettings
from tests.broker.three_nodes import NODES, ThreeNodes, drop_records, hello

SHARDS = 8
COUNT = 20
SOURCE, TARGET = "n2", "n3"
"""Leaders of the two shards in a healthy cluster. The client is connected to n1."""

DEAD_LETTERS = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


@dataclass
class TransferCluster:
    """Three-node cluster with a work queue and a dead-letter queue."""

    three_nodes: ThreeNodes
    work: int  #: shard of the work queue; `dead` is that of the dead-letter queue
    dead: int
    names: dict[str, str] = field(default_factory=dict)
    seq: int = 0

    def send(self, make: Callable[..., p.AnyOperation], *fields: object) -> list[p.AnyAnswer]:
        self.seq += 1
        told = self.three_nodes.send(make(self.seq, *fields))
        refused = [answer for answer in told if isinstance(answer, p.RefusedAnswer)]
        assert not refused
        return told

    def queue(self, name: str) -> int:
        record = (
            self.three_nodes.engines["n1"]
            .shards[0]
            .machine[MetadataMachine]
            .topology.queue_named("/", name)
        )
        assert record is not None
        return record.id

    def publish(self, name: str, count: int = COUNT, **options: int) -> set[bytes]:
        bodies = [f"{name} {number}".encode() for number in range(count)]
        for body in bodies:
            payload = p.encode_content(p.Content({}, {}, body))
            self.send(p.Publish, "", name, True, 0, dict(options) or None, payload)
        return set(bodies)

    def take(self, name: str, count: int = COUNT) -> list[p.MessageDelivery]:
        told = self.send(p.Consume, self.seq, name, count)
        return [answer for answer in told if isinstance(answer, p.MessageDelivery)]

    def settle(self, deliveries: list[p.MessageDelivery], outcome: Outcome) -> None:
        one = deliveries[0]
        ids = tuple(delivery.id for delivery in deliveries)
        self.send(p.SettleMessages, one.shard, one.queue, int(outcome), ids)

    def contents(self, name: str, number: int) -> list[p.Content]:
        """Return the contents of all messages in a queue, read from the shard's leader."""
        shard = self.three_nodes.leader_replica(number)
        ids = sorted(shard.machine[QueueMachine].view.messages(self.queue(name)))
        return [p.decode_content(shard.message(id).payload) for id in ids]

    def is_quiescent(self) -> bool:
        """Return whether all nodes are up, no transfer is pending and the replicas are level."""
        shards = [engine.shards for engine in self.three_nodes.engines.values()]
        if len(shards) < len(NODES):
            return False
        for number in (self.work, self.dead):
            replicas = [each[number] for each in shards]
            if not any(shard.in_service for shard in replicas):
                return False
            if len({shard.applied for shard in replicas}) > 1:
                return False
            if (
                self.three_nodes.leader_replica(number)
                .machine[QueueMachine]
                .view.pending_transfers(0, 1)
            ):
                return False
        return True

    def settle_down(self) -> None:
        """Run until the cluster is quiescent, then check that the replicas agree."""
        self.three_nodes.run_until(self.is_quiescent, 800)
        for number in (self.work, self.dead):
            hashes = {
                e.shards[number].machine.state_hash() for e in self.three_nodes.engines.values()
            }
            assert len(hashes) == 1


def name_on(shard: int, stem: str) -> str:
    return next(
        name
        for number in range(1000)
        if 1 + shard_of("/", name := f"{stem}{number}", SHARDS - 1) == shard
    )


def transfer_cluster(arguments: dict[str, object] | None = None) -> TransferCluster:
    three_nodes = ThreeNodes(shards=SHARDS)
    led = {
        name: [n for n, s in engine.shards.items() if n and s.in_service]
        for name, engine in three_nodes.engines.items()
    }
    made = TransferCluster(three_nodes, led[SOURCE][0], led[TARGET][0])
    made.names = {"work": name_on(made.work, "work"), "dead": name_on(made.dead, "dead")}
    three_nodes.send(hello())
    work, dead = made.names["work"], made.names["dead"]
    dead_letters = {**DEAD_LETTERS, "x-dead-letter-routing-key": dead, **(arguments or {})}
    made.send(p.DeclareQueue, work, False, True, False, False, dead_letters)
    made.send(p.DeclareQueue, dead)
    return made


def kill(three_nodes: ThreeNodes, name: str) -> None:
    """Stop a node as `kill -9` would, losing everything that is not on its disk."""
    three_nodes.engines.pop(name, None)


def test_rejected_message_is_dead_lettered_with_x_death() -> None:
    it = transfer_cluster()
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    it.settle(it.take(work), Outcome.DROP)
    contents = it.contents(dead, it.dead)
    assert {content.body for content in contents} == bodies
    (death,) = contents[0].headers["x-death"]
    assert (death["queue"], death["reason"], death["count"]) == (work, "rejected", 1)
    assert not it.contents(work, it.work)
    assert (
        it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.transfer_floor
        == COUNT + 1
    )
    counters = it.three_nodes.engines[SOURCE].counters.of(QueueCounts)
    assert counters.dead_lettered["rejected"] == COUNT
    assert (counters.expired, counters.moved, counters.parked) == (0, 0, 0)
    # The destination shard's deduplication state is bounded by the outstanding transfers.
    it.publish(work)
    assert {-it.work - 1} <= set(it.three_nodes.leader_replica(it.dead).machine.sessions)


STEPS = {
    "sent": lambda it, record: isinstance(record, Forward) and _is_transfer(it, record),
    "arrived": lambda it, record: isinstance(record, TransferAnswers),
}


def _is_transfer(it: TransferCluster, record: Forward) -> bool:
    return any(session == -it.work - 1 for session, _ in record.commands)


@pytest.mark.slow
@pytest.mark.parametrize("heard", [False, True])
@pytest.mark.parametrize("victim", [SOURCE, TARGET])
@pytest.mark.parametrize("step", STEPS)
def test_transfer_survives_leader_crash_between_steps(step: str, victim: str, heard: bool) -> None:
    """`heard` selects whether the step's frame arrives or is lost in the crash."""
    it = transfer_cluster()
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    deliveries = it.take(work)
    three_nodes, died = it.three_nodes, [0]

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        if died[0] or not _has(it, frame, STEPS[step]):
            return frame
        died[0] = 1
        kill(three_nodes, victim)
        return frame if heard else b""

    three_nodes.on_frame = on_frame
    it.settle(deliveries, Outcome.DROP)
    assert died[0]
    three_nodes.run(40)
    three_nodes.start(victim)
    it.settle_down()
    assert Counter(c.body for c in it.contents(dead, it.dead)) == Counter(bodies)
    assert not it.contents(work, it.work)


def _has(
    it: TransferCluster, frame: bytes, is_step: Callable[[TransferCluster, AnyRecord], bool]
) -> bool:
    return any(is_step(it, record) for record in decode_peer_frame(frame).records)


@pytest.mark.slow
@pytest.mark.parametrize("after", range(0, 40, 4))
def test_transfer_survives_leader_crash_at_any_frame(after: int) -> None:
    """The crash comes `after` frames after the rejection, amid writes, elections or transfers."""
    it = transfer_cluster()
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    deliveries = it.take(work)
    three_nodes, seen = it.three_nodes, [0]

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        seen[0] += 1
        if seen[0] == after + 1:
            kill(three_nodes, (SOURCE, TARGET)[after // 4 % 2])
        return frame

    three_nodes.on_frame = on_frame
    it.settle(deliveries, Outcome.DROP)
    for name in (SOURCE, TARGET):
        three_nodes.run(25)
        kill(three_nodes, name)
        three_nodes.run(25)
        three_nodes.start(name)
        three_nodes.run_until(lambda: all(e.readiness()[0] for e in three_nodes.engines.values()))
    for name in (SOURCE, TARGET):
        if name not in three_nodes.engines:
            three_nodes.start(name)
    it.settle_down()
    found = Counter(c.body for c in it.contents(dead, it.dead))
    left = Counter(c.body for c in it.contents(work, it.work))
    assert found + left == Counter(bodies)  # Messages that were never rejected stay in place.


@pytest.mark.parametrize("seed", range(6))
def test_transfer_survives_frame_loss(seed: int) -> None:
    """One frame in ten is lost, both requests and responses."""
    it = transfer_cluster()
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    deliveries = it.take(work)
    chance = random.Random(seed)
    it.three_nodes.on_frame = lambda source, target, frame: b"" if chance.random() < 0.1 else frame
    it.settle(deliveries, Outcome.DROP)
    it.three_nodes.run(60)
    it.three_nodes.on_frame = lambda source, target, frame: frame
    again = p.SettleMessages(
        it.seq, it.work, deliveries[0].queue, int(Outcome.DROP), tuple(d.id for d in deliveries)
    )
    it.three_nodes.run_until(lambda: _is_led(it))
    it.three_nodes.send(again)  # A client resends until it gets a response.
    it.settle_down()
    assert Counter(c.body for c in it.contents(dead, it.dead)) == Counter(bodies)
    assert not it.contents(work, it.work)


def _is_led(it: TransferCluster) -> bool:
    shards = [engine.shards for engine in it.three_nodes.engines.values()]
    return all(any(each[n].in_service for each in shards) for n in (it.work, it.dead))


def test_unroutable_dead_letter_is_parked_and_can_be_moved() -> None:
    it = transfer_cluster({"x-dead-letter-routing-key": "unbound"})
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    it.settle(it.take(work), Outcome.DROP)
    tally = it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.tally(it.queue(work))
    assert (tally.parked, tally.departing, tally.ready) == (COUNT, 0, 0)
    assert it.three_nodes.engines[SOURCE].counters.of(QueueCounts).parked == COUNT
    ids = tuple(
        it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.messages(it.queue(work))
    )
    told = it.send(p.MoveMessages, work, ids, "", dead)
    assert [a.value for a in told if isinstance(a, p.Replied)] == [COUNT]
    assert {content.body for content in it.contents(dead, it.dead)} == bodies
    assert not it.contents(work, it.work)


def test_dead_letter_reaches_queue_on_same_shard() -> None:
    it = transfer_cluster()
    other = name_on(it.work, "other")
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": other}
    it.send(p.DeclareQueue, other)
    near = name_on(it.work, "near")
    it.send(p.DeclareQueue, near, False, True, False, False, arguments)
    bodies = it.publish(near)
    it.settle(it.take(near), Outcome.DROP)
    assert {content.body for content in it.contents(other, it.work)} == bodies
    assert not it.contents(near, it.work)


@pytest.mark.parametrize("victim", [None, SOURCE, TARGET])
def test_each_fanout_destination_receives_dead_letter_once(victim: str | None) -> None:
    """The destinations are on several shards, including the source's own."""
    it = transfer_cluster({"x-dead-letter-exchange": "amq.fanout"})
    work, dead = it.names["work"], it.names["dead"]
    third = next(n for n in range(1, SHARDS) if n not in (it.work, it.dead))
    targets = {
        dead: it.dead,
        name_on(it.dead, "second"): it.dead,
        name_on(it.work, "own"): it.work,
        name_on(third, "third"): third,
    }
    for name in targets:
        it.send(p.DeclareQueue, name)
        it.send(p.BindQueue, name, "amq.fanout", "")
    bodies = it.publish(work)
    deliveries = it.take(work)
    three_nodes, died = it.three_nodes, [0]

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        if victim is None or died[0] or not _has(it, frame, STEPS["arrived"]):
            return frame
        died[0] = 1
        kill(three_nodes, victim)
        return frame

    three_nodes.on_frame = on_frame
    it.settle(deliveries, Outcome.DROP)
    three_nodes.run(40)
    if victim is not None:
        assert died[0]
        three_nodes.start(victim)
    three_nodes.run_until(lambda: all(e.readiness()[0] for e in three_nodes.engines.values()))
    it.settle_down()
    for name, number in targets.items():
        assert Counter(c.body for c in it.contents(name, number)) == Counter(bodies)


@pytest.mark.parametrize("step", STEPS)
def test_unanswered_transfer_is_retried_after_timeout(step: str) -> None:
    """The timeout covers any cause, such as sending to a deposed leader."""
    it = transfer_cluster()
    work, dead = it.names["work"], it.names["dead"]
    bodies = it.publish(work)
    deliveries = it.take(work)
    it.three_nodes.on_frame = lambda source, target, frame: drop_records(
        frame, lambda record: STEPS[step](it, record)
    )
    it.settle(deliveries, Outcome.DROP)
    it.three_nodes.run(10)
    assert it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.pending_transfers(0, 1)
    it.three_nodes.on_frame = lambda source, target, frame: frame
    it.three_nodes.run(2 * RESEND_TIMEOUT_MS // it.three_nodes.configs["n1"].tick_ms)
    assert (
        not it.three_nodes.leader_replica(it.work)
        .machine[QueueMachine]
        .view.pending_transfers(0, 1)
    )
    assert Counter(c.body for c in it.contents(dead, it.dead)) == Counter(bodies)


@pytest.mark.parametrize("step", STEPS)
def test_lost_frame_is_detected_before_timeout(step: str) -> None:
    it = transfer_cluster()
    it.publish(it.names["work"])
    deliveries = it.take(it.names["work"])
    lost = [0]

    def on_frame(source: str, target: str, frame: bytes) -> bytes:
        if lost[0] or not _has(it, frame, STEPS[step]):
            return frame
        lost[0] = 1
        return b""

    it.three_nodes.on_frame = on_frame
    it.settle(deliveries, Outcome.DROP)
    it.three_nodes.run(RESEND_TIMEOUT_MS // it.three_nodes.configs["n1"].tick_ms // 2)
    assert lost[0]
    assert (
        not it.three_nodes.leader_replica(it.work)
        .machine[QueueMachine]
        .view.pending_transfers(0, 1)
    )


def cut_from_topology(three_nodes: ThreeNodes, node: str) -> None:
    """Drop shard 0's Raft messages to `node`, so that its topology becomes stale."""
    three_nodes.on_frame = lambda source, target, frame: (
        drop_records(frame, lambda record: isinstance(record, RaftRecord) and record.group == 0)
        if target == node
        else frame
    )


def join_again(three_nodes: ThreeNodes) -> None:
    three_nodes.on_frame = lambda source, target, frame: frame


def test_just_declared_queue_receives_dead_letter() -> None:
    """A leader with a stale topology must refresh it before parking a message."""
    it = transfer_cluster({"x-dead-letter-routing-key": "late", "x-message-ttl": 500})
    it.publish(it.names["work"], 1)
    cut_from_topology(it.three_nodes, SOURCE)
    it.send(p.DeclareQueue, "late")
    it.three_nodes.run(15)
    machine = it.three_nodes.leader_replica(it.work).machine
    assert machine[QueueMachine].view.pending_transfers(0, 1)
    assert (
        it.three_nodes.engines[SOURCE]
        .shards[0]
        .machine[MetadataMachine]
        .topology.queue_named("/", "late")
        is None
    )
    join_again(it.three_nodes)
    it.three_nodes.run(30)
    record = (
        it.three_nodes.engines["n1"]
        .shards[0]
        .machine[MetadataMachine]
        .topology.queue_named("/", "late")
    )
    assert record is not None
    assert len(it.contents("late", record.shard)) == 1


def test_dead_letter_for_just_deleted_queue_is_parked() -> None:
    """The message must not be lost on the deleted queue's shard."""
    it = transfer_cluster({"x-message-ttl": 500})
    work = it.names["work"]
    it.publish(work, 1)
    cut_from_topology(it.three_nodes, SOURCE)
    it.send(p.DeleteQueue, it.names["dead"])
    it.three_nodes.run(15)
    assert it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.pending_transfers(0, 1)
    join_again(it.three_nodes)
    it.three_nodes.run(30)
    tally = it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.tally(it.queue(work))
    assert (tally.parked, tally.departing) == (1, 0)


def test_dead_letter_rerouted_to_local_memory_queue_arrives_immediately() -> None:
    """The transfer completes while the leader is still iterating over its transfers."""
    it = transfer_cluster({"x-dead-letter-exchange": "amq.fanout", "x-message-ttl": 500})
    dead = it.names["dead"]
    it.send(p.BindQueue, dead, "amq.fanout", "")
    it.three_nodes.send_as(
        SOURCE, b"other", msgspec.structs.replace(hello(), token=b"another token!!!")
    )
    it.three_nodes.run(2)
    own = p.DeclareQueue(1, "own", exclusive=True)
    it.three_nodes.send_as(SOURCE, b"other", own, p.BindQueue(2, "own", "amq.direct", dead))
    it.three_nodes.run(2)
    it.publish(it.names["work"], 1)
    cut_from_topology(it.three_nodes, SOURCE)
    it.send(p.DeleteQueue, dead)
    it.send(p.BindExchange, "amq.direct", "amq.fanout", "")
    it.three_nodes.run(15)
    assert it.three_nodes.leader_replica(it.work).machine[QueueMachine].view.pending_transfers(0, 1)
    join_again(it.three_nodes)
    it.three_nodes.run(30)
    assert (
        not it.three_nodes.leader_replica(it.work)
        .machine[QueueMachine]
        .view.pending_transfers(0, 1)
    )
    told: list[p.AnyAnswer] = []
    it.three_nodes.on_client = lambda node, identity, answers: told.extend(answers)
    it.three_nodes.send_as(SOURCE, b"other", p.FetchMessage(3, "own"))
    it.three_nodes.run(2)
    assert [type(answer) for answer in told if isinstance(answer, p.Fetched)] == [p.Fetched]


@pytest.mark.slow
def test_transfer_to_queue_missing_from_its_shard_does_not_busy_loop() -> None:
    """The shard has lost the queue and soon recreates it; retries are paced until then."""
    it = transfer_cluster()
    it.publish(it.names["work"])
    deliveries = it.take(it.names["work"])
    shard, dead = it.three_nodes.leader_replica(it.dead), it.queue(it.names["dead"])
    shard.inbox.add_first(encode(QueueDrop(0, 0, 0, dead)))
    before = it.three_nodes.engines[SOURCE].counters.peer_frames
    it.settle(deliveries, Outcome.DROP)
    assert it.three_nodes.engines[SOURCE].counters.peer_frames - before < 30
    it.three_nodes.run(60)
    assert len(it.contents(it.names["dead"], it.dead)) == COUNT
    assert (
        not it.three_nodes.leader_replica(it.work)
        .machine[QueueMachine]
        .view.pending_transfers(0, 1)
    )


def test_checkpoint_preserves_queue_names() -> None:
    old, new = (new_machine(Config(), MACHINES, 1) for _ in range(2))
    settings = QueueSettings(dead_exchange="dlx")
    old.apply(1, 1, [QueueCreate(5, 0, None, settings, vhost="v", name="q")])
    old.apply(2, 2, [Enqueue(9, 1, 1, (5,), "", "q", 0, None, b""), Fetch(9, 2, 1, 5)])
    new.restore(old.snapshot())
    (id,) = new[QueueMachine].view.messages(5)
    new.apply(3, 3, [Settle(9, 3, 1, 5, int(Outcome.DROP), (id,)), QueueDrop(0, 0, 0, 5)])
    again = new_machine(Config(), MACHINES, 1)
    again.restore(new.snapshot())
    (transfer,) = again[QueueMachine].view.pending_transfers(0, 10)
    assert (transfer.vhost, transfer.name) == ("v", "q")
    assert again[QueueMachine].view.holds(5, id)


def test_dead_letters_arrive_after_source_queue_is_deleted() -> None:
    it = transfer_cluster({"x-message-ttl": 1000})
    work, dead = it.names["work"], it.names["dead"]
    it.publish(work)
    three_nodes = it.three_nodes
    three_nodes.on_frame = lambda source, target, frame: (
        b"" if {source, target} == {SOURCE, TARGET} else frame
    )
    three_nodes.run(30)
    assert (
        it.three_nodes.leader_replica(it.work)
        .machine[QueueMachine]
        .view.tally(it.queue(work))
        .ready
        == 0
    )
    it.send(p.DeleteQueue, work)
    kill(three_nodes, SOURCE)
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(60)
    three_nodes.start(SOURCE)
    it.settle_down()
    contents = it.contents(dead, it.dead)
    assert len(contents) == COUNT
    assert contents[0].headers["x-death"][0]["queue"] == work


@pytest.mark.slow
def test_expiry_chain_is_not_treated_as_cycle() -> None:
    it = transfer_cluster({"x-message-ttl": 100})
    first, retry = name_on(it.work, "first"), name_on(it.dead, "retry")
    for name, after in ((first, retry), (retry, it.names["work"])):
        arguments = {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": after,
            "x-message-ttl": 100,
        }
        it.send(p.DeclareQueue, name, False, True, False, False, arguments)
    it.publish(first, 3)
    it.three_nodes.run(20)
    contents = it.contents(it.names["dead"], it.dead)
    assert [[d["queue"] for d in c.headers["x-death"]] for c in contents] == 3 * [
        [it.names["work"], retry, first]
    ]


@pytest.mark.slow
def test_retry_cycle_continues_while_consumer_rejects() -> None:
    it = transfer_cluster()
    retry, work = name_on(it.dead, "retry"), name_on(it.work, "job")
    to_work = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": work, "x-message-ttl": 50}
    to_retry = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": retry}
    it.send(p.DeclareQueue, retry, False, True, False, False, to_work)
    it.send(p.DeclareQueue, work, False, True, False, False, to_retry)
    it.publish(work, 1)
    deliveries = it.take(work, 1)
    for turn in range(1, 8):
        it.three_nodes.told = []
        it.settle(deliveries, Outcome.DROP)
        it.three_nodes.run(6)
        deliveries = [a for a in it.three_nodes.told if isinstance(a, p.MessageDelivery)]
        (delivery,) = deliveries
        deaths = p.decode_content(delivery.payload).headers["x-death"]
        assert [(d["queue"], d["count"]) for d in deaths] == [(retry, turn), (work, turn)]


def test_expiry_cycle_parks_messages_after_one_round() -> None:
    it = transfer_cluster()
    one, two = name_on(it.dead, "one"), name_on(it.work, "two")
    for name, other, ttl in ((one, two, 0), (two, one, 0)):
        arguments = {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": other,
            "x-message-ttl": ttl,
        }
        it.send(p.DeclareQueue, name, False, True, False, False, arguments)
    it.publish(one, 3)
    it.three_nodes.run(20)
    tally = it.three_nodes.leader_replica(it.dead).machine[QueueMachine].view.tally(it.queue(one))
    assert (tally.parked, tally.departing, tally.ready) == (3, 0, 0)
    (deaths,) = {
        tuple((d["queue"], d["count"]) for d in c.headers["x-death"])
        for c in it.contents(one, it.dead)
    }
    assert deaths == ((two, 1), (one, 1))
