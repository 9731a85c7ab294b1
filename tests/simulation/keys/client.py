"""Simulated client that publishes tasks with fairness keys and runs them like a Celery worker.

    delivered --prefetched--> started --> finished, requeued, or its key is put on hold

The client records when each task actually ran, in simulation time.
"""

from dataclasses import dataclass
from typing import Any

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Delivery
from broker.client.queues.prefetch import ChannelWindow
from broker.protocol import Content, DeclareQueue, encode_content, headers_of
from broker.wire.keys import KEY
from tests.simulation.client import SimClient

KEYS = ("flood", "flood", "flood", "flood", "b", "c", "")
LIMITS: tuple[dict[str, Any], ...] = (
    {},
    {"x-running": 4, "x-running-per-key": 2},
    {"x-rate": "6/500ms", "x-rate-per-key": "4/400ms", "x-rate-margin": 0},
)
"""Limit arguments of the three queues."""
HOLD_MS = 300


def key_of(payload: bytes) -> str:
    return str(headers_of(payload).get(KEY, ""))


@dataclass
class Run:
    """One execution of a task on a client."""

    queue: str
    key: str
    shard: int
    session: int
    begun_ms: float
    ended_ms: float = float("inf")


class KeyClient(SimClient):
    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.runs: list[Run] = []
        self.holds = 0
        super().__init__(*arguments, **named)

    def _declaration(self, seq: int, queue: str) -> DeclareQueue:
        return DeclareQueue(seq, queue, arguments=LIMITS[self._queues.index(queue)] or None)

    def _window_of(self, queue: str, shared: ChannelWindow) -> ChannelWindow:
        """Give the unlimited queue a prefetch of 1, so that its keys compete for workers."""
        return shared if LIMITS[self._queues.index(queue)] else ChannelWindow(limit=1)

    def publish(self, queue: str, priority: int = 0) -> bytes:
        return super().publish(queue, priority if LIMITS[self._queues.index(queue)] else 0)

    def _next_payload(self) -> bytes:
        headers = {KEY: self._chance.choice(KEYS)}
        return encode_content(Content({}, headers, super()._next_payload()))

    def _maybe_begin(self, delivery: Delivery) -> None:
        """Do nothing: the message stays prefetched until `_process` starts it."""

    def _process(self, core: ClientCore, delivery: Delivery) -> None:
        if core is not self.core or core.error is not None or self.stopped:
            return
        if delivery.message.ending:
            super()._process(core, delivery)
            return
        key, shard = key_of(delivery.payload), delivery.checkouts.shard
        run = Run(delivery.queue, key, shard, core.session, self._world.now)
        self.runs.append(run)
        super()._maybe_begin(delivery)
        if delivery.message.is_counted and delivery not in self._begun:
            core.consuming.start(delivery)
        self._transmit()
        ran_ms = self._chance.uniform(1, self.hold_ms)
        self._world.after(ran_ms, lambda: self._end(core, delivery, run))

    def _end(self, core: ClientCore, delivery: Delivery, run: Run) -> None:
        run.ended_ms = self._world.now
        may_hold = delivery.message.may_hold and LIMITS[self._queues.index(run.queue)]
        if core is self.core and core.error is None and may_hold and self._chance.random() < 0.05:
            self.holds += 1
            message = delivery.message
            # A held delivery is not counted, so the redelivery has the same count.
            self.history.delivered[delivery.payload].remove((message.id, message.count))
            core.consuming.hold(delivery, HOLD_MS, delivery in self._begun)
            self._begun.discard(delivery)
            self._transmit()
        else:
            super()._process(core, delivery)
