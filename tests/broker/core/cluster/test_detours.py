"""Tests for relaying frames through a third node when the link between two nodes is down."""

import pytest

from broker import protocol as p
from broker.client.core import ClientCore
from broker.client.queues.deliveries import Consumer, Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.wire.commands import Outcome
from tests.broker.three_nodes import NODES, ThreeNodes, hello

SHARDS = 3
QUEUE = "q"
RELAY_MS = 3000


class Worker:
    """Client that publishes one number per tick and consumes its own messages."""

    def __init__(self, three_nodes: ThreeNodes, node: str) -> None:
        self.three_nodes, self.node = three_nodes, node
        self.core = ClientCore(token=node.encode().ljust(16, b"!"))
        self.published: list[tuple[int, Call]] = []
        self.got: list[int] = []
        self.redelivered = 0
        three_nodes.on_client = lambda at, identity, answers: self.core.receive(answers)
        three_nodes.send_as(node, b"worker", self.core.hello())
        declared, consumes, window = Call(), Call(), ChannelWindow()
        self.core.request(declared, lambda seq: p.DeclareQueue(seq, QUEUE))
        self.run_until(lambda: declared.done)
        self.core.consuming.set_prefetch(window, 10)
        self.core.consuming.consume(consumes, Consumer(1, QUEUE, None, "1", window))
        self.run_until(lambda: consumes.done)

    def step(self) -> None:
        while self.core.consuming.events.queue:
            event = self.core.consuming.events.queue.popleft()
            assert isinstance(event, Delivery)
            self.got.append(int(event.payload))
            self.redelivered += event.message.count - 1
            self.core.consuming.settle((event,), Outcome.ACK)
        self.core.finish_turn()
        while operations := self.core.take(self.three_nodes.now_ms):
            self.three_nodes.send_as(self.node, b"worker", *operations)
        self.three_nodes.run(1)

    def run_until(self, condition) -> int:
        """Step until `condition` holds and return the elapsed milliseconds."""
        began_ms = self.three_nodes.now_ms
        while not condition():
            assert self.three_nodes.now_ms < began_ms + 60_000, self.three_nodes.logs[-5:]
            self.step()
        return self.three_nodes.now_ms - began_ms

    def work(self, ms: int) -> None:
        for _ in range(ms // self.three_nodes.configs["n1"].tick_ms):
            call = Call()
            self.published.append((len(self.published), call))
            payload = str(len(self.published) - 1).encode()
            self.core.publish(call, "", QUEUE, False, 0, None, payload)
            self.step()

    def has_all(self) -> bool:
        return all(call.done for _, call in self.published) and len(self.got) >= len(self.published)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["to the leader", "from the leader", "both"])
def test_client_keeps_working_when_link_to_queue_leader_is_down(
    lost: str,
) -> None:
    three_nodes = ThreeNodes(shards=SHARDS)
    three_nodes.run(200)  # until every shard has its preferred leader
    worker = Worker(three_nodes, next(name for name in NODES if name != three_nodes.leader_of(0)))
    own = worker.node
    record = three_nodes.engines[own]._cluster.topology.queue_named("/", QUEUE)
    assert record is not None
    third = three_nodes.leader_of(0)
    leader = next(name for name in NODES if name not in (own, third))
    raft = three_nodes.leader_replica(record.shard).raft
    if three_nodes.leader_of(record.shard) != leader:
        raft.transfer_leader(three_nodes.engines[leader].shards[0].raft.id)
    worker.run_until(lambda: three_nodes.engines[leader].shards[record.shard].in_service)
    worker.work(1000)
    worker.run_until(worker.has_all)

    cut = {"to the leader": {(own, leader)}, "from the leader": {(leader, own)}}.get(
        lost, {(own, leader), (leader, own)}
    )
    three_nodes.on_frame = lambda source, target, frame: b"" if (source, target) in cut else frame
    worker.work(1000)
    took = worker.run_until(worker.has_all)
    assert took <= RELAY_MS - 1000
    worker.work(5000)
    assert worker.run_until(worker.has_all) <= 200, "latency is back to normal"

    three_nodes.on_frame = lambda source, target, frame: frame
    worker.work(5000)
    worker.run_until(worker.has_all)
    assert worker.got == list(range(len(worker.published))), "once, and in order"
    assert worker.redelivered == 0
    assert not any(engine._cluster.detours for engine in three_nodes.engines.values())


def test_broken_link_is_logged_only_between_running_nodes() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(100)

    def read_log() -> list[str]:
        said = sorted(line for line in three_nodes.logs if "reach each other" in line)
        three_nodes.logs.clear()
        return [line.partition(" in at least")[0] for line in said]

    del three_nodes.engines["n3"]
    three_nodes.run(200)
    assert any("cannot reach n3" in line for line in three_nodes.logs)
    three_nodes.start("n3")
    three_nodes.on_frame = lambda source, target, frame: (
        b"" if (source, target) == ("n2", "n3") else frame
    )
    three_nodes.run(20)  # n2 has not reconnected yet
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(200)
    assert read_log() == []

    three_nodes.on_frame = lambda source, target, frame: (
        b"" if {source, target} == {"n2", "n3"} else frame
    )
    three_nodes.run(200)
    assert read_log() == [
        "n2: nodes n2 and n3 at here:3 cannot reach each other",
        "n3: nodes n3 and n2 at here:2 cannot reach each other",
    ]
    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(200)
    assert read_log() == [
        "n2: nodes n2 and n3 can reach each other directly again",
        "n3: nodes n3 and n2 can reach each other directly again",
    ]


def test_node_that_cannot_send_to_peers_reports_why_it_stops_serving() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(100)
    beats = []
    three_nodes.on_client = lambda node, identity, answers: beats.extend(
        answer for answer in answers if isinstance(answer, p.Beat)
    )
    unheard = next(name for name in NODES if name != three_nodes.leader_of(0))
    three_nodes.send_as(unheard, b"worker", hello())
    three_nodes.run(100)
    assert beats[-1].serving

    three_nodes.on_frame = lambda source, target, frame: b"" if source == unheard else frame
    three_nodes.run(120)
    why = f"the other nodes are not receiving messages from node {unheard}"
    assert three_nodes.engines[unheard].readiness() == (False, why)
    assert not beats[-1].serving and beats[-1].why == why

    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(120)
    assert three_nodes.engines[unheard].readiness() == (True, "")
    assert beats[-1].serving
