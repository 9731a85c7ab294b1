"""A simulated cluster with Celery's producers and workers under steady load."""

from dataclasses import dataclass
from functools import partial

import msgspec

from broker import protocol as p
from broker.client.queues.deliveries import Delivery
from broker.client.session.calls import Call
from broker.config import Config, Peer
from broker.wire.commands import Outcome
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd
from tests.simulation.checks import Checker
from tests.simulation.client import History, SimClient
from tests.simulation.network import Network
from tests.simulation.node import SimNode
from tests.simulation.world import World

QUEUE = "celery"
TASK_MS, WARM_UP_MS = 10.0, 12_000


class Producer(SimClient):
    """Publishes one task at a time."""

    def _publish_some(self) -> None:
        if self.may_publish:
            self.publish(QUEUE)
            self._transmit()
        self._publish_later()


class Worker(SimClient):
    """Stores each task's result, and acknowledges the task once that is confirmed."""

    def _maybe_begin(self, delivery: Delivery) -> None:
        pass

    def _process(self, core, delivery: Delivery) -> None:
        call, key = Call(), RESULT_KEY + delivery.payload.decode()
        call.waiters.append(Callback(partial(self._acknowledge, delivery)))
        core.request(call, lambda seq: p.PutResult(seq, key, b"1"))
        self._transmit()

    def _acknowledge(self, delivery: Delivery) -> None:
        delivery.end = msgspec.msgpack.encode(
            TaskEnd("work", delivery.payload.decode(), EndState.SUCCESS)
        )
        self.core.consuming.settle((delivery,), Outcome.ACK)
        self._acking.append((delivery.checkouts.settling, delivery.message.id, delivery.payload))


@dataclass
class Callback:
    set: object


class SteadyLoad:
    def __init__(
        self, rate: float, warm_up_ms: float = WARM_UP_MS, queues=(QUEUE,), **settings: int
    ) -> None:
        self.world = World(seed=1)
        self.network, self.history = Network(self.world), History()
        self.nodes: dict[str, SimNode] = {}
        peers = tuple(Peer(f"n{number}", "here", number) for number in (1, 2, 3))
        for port, id in enumerate((peer.id for peer in peers), 1):
            config = Config(
                node_id=id, cluster_nodes=peers, peer_port=port, advertise_host=id, **settings
            )
            self.nodes[id] = SimNode(self.world, self.network, config, self.nodes)
        checker = Checker(self.nodes, self.history)
        for node in self.nodes.values():
            node.on_turn = checker.check_iteration
            node.start()
        place = self.world, self.network, self.nodes, self.history
        self.producer = Producer("p", *place, queues=[QUEUE], publishes_per_s=rate, consumes=False)
        for name in ("w1", "w2"):
            worker = Worker(name, *place, queues=list(queues), publishes_per_s=0, consumes=True)
            worker.hold_ms = TASK_MS
        self.world.run_until(warm_up_ms)

    def time_until(self, condition) -> float:
        began = self.world.now
        while not condition():
            assert self.world.now < began + 1000
            self.world.run_until(self.world.now + 0.5)
        return self.world.now - began

    def run(self, duration_ms: float) -> None:
        self.world.run_until(self.world.now + duration_ms)

    def publish(self, payload: bytes, options=None) -> Call:
        call, self.history.published[payload] = Call(), QUEUE
        self.producer.core.publish(call, "", QUEUE, False, 0, options, payload)
        self.producer._transmit()
        return call

    def queue_leader(self) -> SimNode:
        shard = self.nodes["n1"].engine._cluster.topology.queue_named("/", QUEUE).shard
        (leader,) = (node for node in self.nodes.values() if node.engine.shards[shard].in_service)
        return leader

    def totals(self) -> list[int]:
        """Return the numbers of finished tasks, loop iterations, fsyncs, frames and ticks."""
        nodes = self.nodes.values()
        return [
            len(self.history.acked),
            sum(node.engine.counters.turns for node in nodes),
            sum(node.writes for node in nodes),
            self.network.carried,
            sum(node.ticks for node in nodes),
        ]
