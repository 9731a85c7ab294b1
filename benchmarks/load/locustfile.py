"""Locust load test with publishing and consuming users.

    locust -f benchmarks/load/locustfile.py --host raftmq://127.0.0.1:7650//    web UI on port 8089
    locust -f benchmarks/load/locustfile.py --host ... --headless -u 4 -r 4 -t 10s   no web UI
    locust ... --through client          use the RaftMQ client directly, bypassing Kombu
    locust ... --rate 100                messages per second per publisher (default: unlimited)
    locust ... Publisher                 only publishers, to build a backlog
    locust ... Receiver --keep           only consumers, to drain that backlog
    locust ... --host redis://127.0.0.1  another broker that Kombu supports
    locust -f ...,benchmarks/load/steps.py    increase the number of users in steps

Locust reports these latencies, in ms:

    publish     confirmed   from the call until the message is stored on a majority
    consume     end to end  from just before the publish until a consumer receives the message

Without --rate, the end-to-end latency is mostly time in the queue.

Everything is in one file because Locust sends only this file to its workers. There are as many
publishers as consumers. Each message carries its send time, so the clocks of all participating
machines must be synchronized. Locust runs users as greenlets, so this also exercises the transport
under gevent.
"""

import argparse
import contextlib
import struct
import time
from collections.abc import Callable
from typing import Any, Protocol

from kombu import Connection, Consumer, Exchange, Producer, Queue
from locust import User, constant_throughput, events, task
from locust.env import Environment
from locust.runners import WorkerRunner

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from broker.client import Client, Delivery

RAW = "application/octet-stream"
WAIT_S = 0.5
SENT_AT = struct.Struct(">d")

OnBody = Callable[[bytes], None]


class Link(Protocol):
    """One Locust user's connection to the cluster."""

    def publish(self, body: bytes) -> None:
        """Publish a message and wait for its confirmation."""

    def consume(self, on_body: OnBody, prefetch: int) -> None:
        """Start consuming. `wait` calls `on_body` for each message and then acknowledges it."""

    def wait(self) -> None:
        """Process incoming messages, or return after `WAIT_S` seconds if none arrive."""

    def purge(self) -> None: ...

    def close(self) -> None: ...


class KombuLink:
    """A connection through Kombu's public API, as Celery uses it."""

    def __init__(self, url: str, name: str) -> None:
        self._connection = Connection(url)
        self._channel = self._connection.channel()
        exchange = Exchange(name, type="direct")
        self._queue = Queue(name, exchange, routing_key=name)(self._channel)
        self._queue.declare()
        self._producer = Producer(self._channel, exchange, name)

    def publish(self, body: bytes) -> None:
        self._producer.publish(body, content_type=RAW, content_encoding="binary")

    def consume(self, on_body: OnBody, prefetch: int) -> None:
        def on_message(message: Any) -> None:
            on_body(message.body)
            message.ack()

        Consumer(
            self._channel,
            [self._queue],
            on_message=on_message,
            auto_declare=False,
            prefetch_count=prefetch,
        ).consume()

    def wait(self) -> None:
        with contextlib.suppress(TimeoutError):
            self._connection.drain_events(timeout=WAIT_S)

    def purge(self) -> None:
        self._queue.purge()

    def close(self) -> None:
        self._connection.close()


class ClientLink:
    """A connection through the RaftMQ client, to measure Kombu's overhead by comparison."""

    def __init__(self, url: str, name: str) -> None:
        self._client = Client(url).open()
        self._name = name
        self._client.declare_queue(name)
        self._client.declare_exchange(name)
        self._client.bind_queue(name, name, name)

    def publish(self, body: bytes) -> None:
        self._client.publish(body, self._name, self._name)

    def consume(self, on_body: OnBody, prefetch: int) -> None:
        def on_delivery(delivery: Delivery) -> None:
            on_body(delivery.payload)
            delivery.ack()

        channel = self._client.channel()
        channel.set_prefetch(prefetch)
        channel.consume(self._name, on_delivery=on_delivery)

    def wait(self) -> None:
        self._client.dispatch(WAIT_S)

    def purge(self) -> None:
        self._client.purge_queue(self._name)

    def close(self) -> None:
        self._client.close()


LINKS: dict[str, Callable[[str, str], Link]] = {"kombu": KombuLink, "client": ClientLink}


@events.init_command_line_parser.add_listener
def _options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("RaftMQ")
    group.add_argument("--through", choices=sorted(LINKS), default="kombu")
    group.add_argument("--queue", default="load", help="name of the queue and the exchange")
    group.add_argument("--keep", action="store_true", help="do not empty the queue at the start")
    group.add_argument("--body-bytes", type=int, default=1024)
    group.add_argument("--prefetch", type=int, default=100)
    group.add_argument(
        "--rate", type=float, default=0.0, help="messages/s per publisher; 0 for no limit"
    )


@events.test_start.add_listener
def _empty_queue(environment: Environment, **_: Any) -> None:
    """Purge the queue, because messages left from an earlier run would inflate the latency."""
    given = environment.parsed_options
    if isinstance(environment.runner, WorkerRunner) or (given is not None and given.keep):
        return
    link = _connect(environment)
    try:
        link.purge()
    finally:
        link.close()


def _connect(environment: Environment) -> Link:
    given = environment.parsed_options
    assert given is not None
    return LINKS[given.through](environment.host or ClusterUser.host, given.queue)


class ClusterUser(User):
    """Base class for publishers and consumers, with a connection and event reporting."""

    abstract = True
    host = "raftmq://127.0.0.1:7650//"

    def on_start(self) -> None:
        self.given = self.environment.parsed_options
        self.link = _connect(self.environment)

    def on_stop(self) -> None:
        self.link.close()

    def report(
        self, kind: str, name: str, seconds: float, size: int, error: Exception | None
    ) -> None:
        self.environment.events.request.fire(
            request_type=kind,
            name=name,
            response_time=seconds * 1e3,
            response_length=size,
            exception=error,
            context={},
        )


class Publisher(ClusterUser):
    """Publishes messages sequentially, waiting for each confirmation."""

    def on_start(self) -> None:
        super().on_start()
        rate = self.given.rate
        self._pause = constant_throughput(rate) if rate > 0 else None
        self._padding = b"." * max(0, self.given.body_bytes - SENT_AT.size)

    def wait_time(self) -> float:
        return self._pause(self) if self._pause is not None else 0.0

    @task
    def publish(self) -> None:
        error: Exception | None = None
        body = SENT_AT.pack(time.time()) + self._padding
        began = time.monotonic()
        try:
            self.link.publish(body)
        except Exception as raised:  # noqa: BLE001  any error is reported as a failure
            error = raised
        self.report("publish", "confirmed", time.monotonic() - began, len(body), error)


class Receiver(ClusterUser):
    """Consumes and acknowledges messages from any publisher."""

    def on_start(self) -> None:
        super().on_start()
        self.link.consume(self._received, self.given.prefetch)

    def wait_time(self) -> float:
        return 0.0

    def _received(self, body: bytes) -> None:
        age = time.time() - float(SENT_AT.unpack_from(body)[0])
        self.report("consume", "end to end", age, len(body), None)

    @task
    def consume(self) -> None:
        began = time.monotonic()
        try:
            self.link.wait()
        except Exception as error:  # noqa: BLE001  any error is reported as a failure
            self.report("consume", "end to end", time.monotonic() - began, 0, error)
