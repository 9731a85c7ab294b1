"""Publishes and receives numbered messages through Kombu, to detect loss or duplicates."""

import math
import threading
import time
from types import TracebackType
from typing import Any

from kombu import Connection, Consumer, Exchange, Producer, Queue

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from tests.support.cluster import ClusterError, eventually

SOCKET_TIMEOUT_S = 0.5
BUSY_S = 0.5
"""Time to stay at full speed after a wait, which is when tests inject their faults."""
PACE_S = 0.02
"""Pause between messages at all other times, so that publishing does not hog the CPU."""


def queue_named(name: str) -> Queue:
    """Return a durable queue bound to a direct exchange of the same name, as in Celery."""
    return Queue(name, Exchange(name, type="direct"), routing_key=name)


def publish(url: str, name: str, numbers: range) -> None:
    """Publish numbers to a queue and return when all are confirmed."""
    queue = queue_named(name)
    with Connection(url) as connection, connection.Producer() as producer:
        for number in numbers:
            producer.publish(number, exchange=queue.exchange, routing_key=name, declare=[queue])


class Publisher:
    """Publishes 0, 1, 2, ... from a thread until stopped. An error fails the test.

    It publishes at full speed while a test is in `wait_more`, and slows down afterwards.
    """

    def __init__(self, url: str, name: str) -> None:
        self._url = url
        self._name = name
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._error: Exception | None = None
        self._busy_until = math.inf
        self.confirmed = 0  #: all numbers below this are confirmed
        self.longest_pause_s = 0.0

    def __enter__(self) -> Publisher:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._stop.set()
        self._thread.join(30)
        assert not self._thread.is_alive(), f"publish() hangs after {self.confirmed} messages"
        if self._error is not None and error is None:
            raise ClusterError(f"publishing failed: {self._error!r}") from self._error

    def wait_more(self, count: int, timeout_s: float = 20.0) -> None:
        """Wait until `count` more messages are confirmed."""
        goal = self.confirmed + count
        self._busy_until = math.inf
        eventually(
            lambda: self.confirmed >= goal or self._error is not None,
            timeout_s,
            f"{count} more confirmed publishes ({self.confirmed} of {goal})",
        )
        self._busy_until = time.monotonic() + BUSY_S

    def _run(self) -> None:
        try:
            self._publish_all()
        except Exception as error:  # noqa: BLE001  raised again where the test leaves the `with`
            self._error = error

    def _publish_all(self) -> None:
        with Connection(self._url) as connection, connection.Producer() as producer:
            last = time.monotonic()
            while not self._stop.is_set():
                self._publish(producer)
                now = time.monotonic()
                self.longest_pause_s = max(self.longest_pause_s, now - last)
                last = now
                self.confirmed += 1
                if now > self._busy_until:
                    self._stop.wait(PACE_S)

    def _publish(self, producer: Producer) -> None:
        queue = queue_named(self._name)
        producer.publish(
            self.confirmed, exchange=queue.exchange, routing_key=self._name, declare=[queue]
        )


def receive(url: str, name: str, count: int, timeout_s: float = 30.0) -> list[tuple[int, bool]]:
    """Consume `count` messages and return them in order as (number, redelivered).

    It waits briefly after the last one, so that surplus messages are returned too.
    """
    received: list[tuple[int, bool]] = []

    def on_message(body: Any, message: Any) -> None:
        received.append((body, bool(message.delivery_info.get("redelivered"))))
        message.ack()

    deadline = time.monotonic() + timeout_s
    with Connection(url) as connection:
        consumer = Consumer(connection, [queue_named(name)], callbacks=[on_message])
        consumer.qos(prefetch_count=200)
        with consumer:
            while time.monotonic() < deadline:
                try:
                    connection.drain_events(timeout=SOCKET_TIMEOUT_S)
                except TimeoutError:
                    if len(received) >= count:
                        break
    return received


def assert_each_once(received: list[tuple[int, bool]], count: int) -> None:
    """Assert that each number below `count` was received exactly once and in order."""
    numbers = [number for number, _ in received]
    missing = sorted(set(range(count)) - set(numbers))
    repeated = sorted({number for number in numbers if numbers.count(number) > 1})
    assert not missing, f"lost {len(missing)} of {count}: {missing[:20]}"
    assert not repeated, f"{len(repeated)} received twice: {repeated[:20]}"
    assert numbers == list(range(count)), "out of order"
