"""Simulation level that publishes to a queue on every shard while clients switch nodes.

A confirm guarantees that all of these queues have the message. Frames between nodes are lost and
clients reconnect constantly, so some shards accept a publish through the old node and others do
not. The seed selects the other faults.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from broker.client.queues.deliveries import Delivery
from broker.client.session.calls import Call
from broker.core.metadata.machine import MetadataMachine
from broker.protocol import BindQueue
from tests.simulation.client import History, SimClient
from tests.simulation.faults import CLUSTER
from tests.simulation.scenario import CHAOS_MS, WARM_UP_MS, Outcome, Scenario
from tests.simulation.schedule import Fault
from tests.simulation.setting import Setting, draw_setting

EXCHANGE = "amq.fanout"
ALWAYS = ("loss", "cut_client", "crash", "transfer")
SHARE = 0.6
"""Fraction of publishes that go to all shards."""


class FanoutClient(SimClient):
    """Client that publishes to a fanout exchange and records each copy as `payload@queue`."""

    def _open_session(self) -> None:
        self._bound: dict[str, Call] = {}  #: one queue per shard
        super()._open_session()

    @property
    def may_publish(self) -> bool:
        """Whether the client's queues are both declared and bound."""
        if not super().may_publish:
            return False
        if not self._bound:
            self._bind()
        return all(call.done and call.error is None for call in self._bound.values())

    def _bind(self) -> None:
        topology = self.history.books[0].machine[MetadataMachine].topology
        places = {
            record.shard: queue
            for queue in reversed(self._queues)
            if (record := topology.queue_named("/", queue)) is not None
        }
        for queue in sorted(places.values()):
            call = self._bound[queue] = Call()
            self.core.request(call, lambda seq, queue=queue: BindQueue(seq, queue, EXCHANGE, ""))  # type: ignore[misc]

    def publish(self, queue: str, priority: int = 0) -> bytes:
        """Publish to the given queue or, at random, to one queue on each shard."""
        if priority or self._chance.random() > SHARE:
            return super().publish(queue, priority)
        payload = self._next_payload()
        for each in self._bound:
            self.history.published[_copy(payload, each)] = each
        call = Call()
        call.waiters.append(_FanoutConfirmCallback(self.history, payload, [*self._bound], call))
        self.core.publish(call, EXCHANGE, "", False, 0, None, payload)
        return payload

    def _name_of(self, delivery: Delivery) -> bytes:
        payload, queue = delivery.payload, delivery.consumer.queue
        return payload if payload in self.history.published else _copy(payload, queue)


class _FanoutConfirmCallback:
    """Callback that records a confirmed publish and checks that every shard has the message."""

    def __init__(self, history: History, payload: bytes, queues: list[str], call: Call) -> None:
        self._history, self._payload, self._queues, self._call = history, payload, queues, call

    def set(self) -> None:
        if self._call.error is not None:
            return
        history, payload = self._history, self._payload
        history.confirmed.update(_copy(payload, queue) for queue in self._queues)
        have = [shard for shard, book in history.books.items() if payload in book.payloads]
        if len(have) < len(self._queues):
            text = f"{payload!r} is confirmed; it is on shards {have}, for {self._queues}"
            history.faults.append(("conservation", text))


def _copy(payload: bytes, queue: str) -> bytes:
    return payload + b"@" + queue.encode()


class Fanout(Scenario):
    """Simulation of one seed at the `fanout` level."""

    client = FanoutClient


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` if an invariant fails."""
    return _scene(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return _scene(seed, chaos_ms).faults


def _scene(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Fanout:
    scene = Fanout(seed, chaos_ms, faults, tell, _setting(seed))
    if faults is None:
        end_ms = WARM_UP_MS + chaos_ms
        scene.faults = CLUSTER.draw(seed, scene.place, WARM_UP_MS, end_ms, always=ALWAYS)
    return scene


def _setting(seed: int) -> Setting:
    setting, random = draw_setting(seed), Random(f"{seed}/fanout")
    restless = {"move_client_uses_min": random.choice([0, 1, 3])}
    return replace(
        setting,
        publishes_per_s=random.choice([3.0, 15.0]),
        config={**setting.config, **restless},
    )
