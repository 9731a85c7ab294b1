"""Simulated client that declines unknown tasks, and pauses and resumes a task."""

from typing import Any

from broker.client.core import ClientCore
from broker.client.queues.deliveries import Delivery
from broker.client.session.calls import Call
from broker.protocol import Content, PauseTask, encode_content, headers_of
from broker.services.queues.machine import QueueMachine
from broker.wire.set_aside import CODE_VERSION, WaitCause
from broker.wire.settings import PRIORITY_MAX
from tests.simulation.client import SimClient

PAUSED = "mail"
TASKS = ("work", "new", PAUSED)
OLD, NEW = 1, 2


class DeployClient(SimClient):
    """Each session runs a random code version. Only the new one has the task "new"."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.declined = 0
        super().__init__(*arguments, **named)

    def _consumer_arguments(self) -> dict[str, Any]:
        return {CODE_VERSION: self._version}

    def _open_session(self) -> None:
        self._version = self._chance.choice((OLD, NEW))
        super()._open_session()

    def _next_payload(self) -> bytes:
        headers = {"task": self._task}
        return encode_content(Content({}, headers, super()._next_payload()))

    def publish(self, queue: str, priority: int = 0) -> bytes:
        if self.publishes_per_s and self._chance.random() < 0.02:
            self.set_paused(*self._chance.choice([(True, ""), (True, ""), (False, "20/s")]))
        # The liveness probes have the highest priority, and must not be paused.
        self._task = "work" if priority == PRIORITY_MAX else self._chance.choice(TASKS)
        return super().publish(queue, priority)

    def set_paused(self, paused: bool, rate: str = "") -> None:
        self.core.request(Call(), lambda seq: PauseTask(seq, PAUSED, paused, rate))

    def _record(self, delivery: Delivery) -> None:
        super()._record(delivery)
        message = delivery.message
        # The reference model is at least as far as the node that sent the delivery.
        aside = (
            self.history.books[message.shard].machine[QueueMachine].view.set_aside_in(message.queue)
        )
        pause = None if aside is None else aside.pauses.get(headers_of(message.payload)["task"])
        if pause and pause.rate is None and pause.since < message.token and not message.ending:
            text = f"{self.name} got message {message.id}, paused since entry {pause.since}"
            self.history.faults.append(("no paused task is delivered", text))

    def _declines(self, delivery: Delivery) -> bool:
        is_unknown = self._version == OLD and headers_of(delivery.payload)["task"] == "new"
        return is_unknown and delivery.message.may_decline and not delivery.message.ending

    def _maybe_begin(self, delivery: Delivery) -> None:
        if not self._declines(delivery):
            super()._maybe_begin(delivery)

    def _process(self, core: ClientCore, delivery: Delivery) -> None:
        if core is not self.core or core.error or self.stopped or not self._declines(delivery):
            super()._process(core, delivery)
            return
        self.declined += 1
        # A declined delivery is not counted, so the next one has the same count.
        message = delivery.message
        self.history.delivered[delivery.payload].remove((message.id, message.count))
        wait_ms = self._chance.choice((0, 500))
        core.consuming.decline(delivery, "new", WaitCause.UNREGISTERED.value, wait_ms)
        self._transmit()
