"""Simulated client that publishes unique tasks, some of them debounced."""

from typing import Any

from broker.client.queues.deliveries import Delivery
from broker.protocol import Content, encode_content, headers_of
from broker.wire.unique import AT_LATEST, QUIET, UNIQUE
from tests.simulation.client import SimClient

HEADERS: tuple[dict[str, Any], ...] = (
    {UNIQUE: "frequent"},
    {UNIQUE: "frequent"},
    {UNIQUE: "rare"},
    {UNIQUE: "debounced", QUIET: 300, AT_LATEST: 900},
)


def unique_id_of(payload: bytes) -> str:
    return str(headers_of(payload)[UNIQUE])


class UniqueClient(SimClient):
    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.runs: list[tuple[str, str, int]] = []  #: (queue, unique ID, message ID)
        super().__init__(*arguments, **named)

    def _next_payload(self) -> bytes:
        return encode_content(Content({}, self._chance.choice(HEADERS), super()._next_payload()))

    def _record(self, delivery: Delivery) -> None:
        super()._record(delivery)
        if not delivery.message.ending:
            self.runs.append((delivery.queue, unique_id_of(delivery.payload), delivery.message.id))
