"""A light client that sends the operations of a prefork Celery worker with default settings.

The operations and their order were recorded from a real worker. It has a connection each for
consuming, events and control messages, and one for each pool process. It sends only a hash of its
task names and signatures, so the names first reach the broker in the records of finished runs.
"""

import json
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from benchmarks.light_client import LightClients, LightConnection
from broker import protocol as p
from broker.wire import zmtp
from broker.wire.queues import Outcome
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd
from kombu_transport.worker.bootsteps.gossip_pacing import CELERY_INTERVAL_S, PacedDispatcher

QUEUE = "celery"
POOL_PROCESSES = 4
MINGLE_S = 1.0
"""Mingle ends when no reply has arrived for this long."""

_PIDBOX, _REPLIES, _EVENTS = "celery.pidbox", "reply.celery.pidbox", "celeryev"
_EXCHANGES = {_PIDBOX: "fanout", _REPLIES: "direct", _EVENTS: "topic", QUEUE: "direct"}
_MAILBOX = {"x-expires": 10_000, "x-message-ttl": 300_000}
_EVENT_EXPIRY = {"x-expires": 60_000, "x-message-ttl": 5000}
_REPLY_CONSUMER, _CONTROL_CONSUMER, _EVENT_CONSUMER, _TASK_CONSUMER = 1, 2, 3, 4
_PROPERTIES = {"delivery_mode": 1, "content_type": "application/json", "content_encoding": "utf-8"}

Steps = Iterator[None]


class _Dispatcher:
    """Publishes a worker's events."""

    def __init__(self, connection: LightConnection, worker: str) -> None:
        self._connection, self._worker = connection, worker

    def send(self, event: str, freq: float = CELERY_INTERVAL_S) -> None:
        body = json.dumps({"type": event, "freq": freq}).ljust(260)
        _publish(self._connection, _EVENTS, event.replace("-", "."), self._worker, body)


class LightWorker:
    """One worker. Call `step` regularly, after polling the connections."""

    def __init__(
        self,
        clients: LightClients,
        place: Callable[[], str],
        name: str,
        code: int,
        *,
        gossips: bool,
    ) -> None:
        """`place` returns the address for the next connection, and `code` is the code version.

        Without `gossips`, the worker acts as with `--without-gossip --without-mingle`.
        """
        self._gossips = gossips
        self.is_ready = False
        self.finished = self.gossiped = 0  #: finished tasks, and events received
        self._clients, self._place, self._name, self._code = clients, place, name, code
        self._connections: list[LightConnection] = []
        self._main, self._events = self._connect(), self._connect()
        self._main.on_delivery = self._on_delivery
        self._others: set[str] = set()
        self._dispatcher = PacedDispatcher(
            _Dispatcher(self._events, name), lambda: len(self._others | {name})
        )
        self._unsettled: dict[int, list[int]] = defaultdict(list)  #: message IDs by memory queue
        self._beat_at = float("inf")
        self._mingled_at = 0.0
        self._startup = self._start()

    def step(self) -> None:
        """Continue the startup, acknowledge events, and send a heartbeat if it is due."""
        next(self._startup, None)
        for queue, ids in self._unsettled.items():
            self._main.send(p.SettleMessages(self._main.seq, p.MEMORY_SHARD, queue, 0, tuple(ids)))
        self._unsettled.clear()
        # Celery's timers run in its event loop, which starts last.
        if self.is_ready and (now := time.monotonic()) >= self._beat_at:
            self._beat_at = now + CELERY_INTERVAL_S
            self._dispatcher.send("worker-heartbeat")

    def ping(self) -> None:
        """Send the PINGs that real connections send every second."""
        for connection in self._connections:
            if connection.welcome:
                connection.socket.send(zmtp.PING)

    def stop(self) -> None:
        """Shut down as after SIGTERM: announce it, and end all sessions."""
        self._dispatcher.send("worker-offline")
        for each in self._connections:
            each.socket.send(zmtp.encode_frame(p.encode_operations(1, [p.Goodbye()])))
            self._clients.disconnect(each)

    def _connect(self) -> LightConnection:
        self._connections.append(self._clients.connect(self._place(), "celery worker"))
        return self._connections[-1]

    def _start(self) -> Steps:
        main, name, inbox = self._main, self._name, uuid.uuid4().hex
        yield from _wait(main, self._events)
        yield from _declare_exchange(self._events, _EVENTS)
        self._dispatcher.send("worker-online")
        self._beat_at = time.monotonic() + CELERY_INTERVAL_S
        if self._gossips:
            yield from self._mingle()
        yield from _declare_exchange(main, QUEUE)
        yield from _call(main, p.DeclareQueue, QUEUE, False, True, False, False, None)
        yield from _call(main, p.BindQueue, QUEUE, QUEUE, QUEUE, None)
        slots = {"slots": POOL_PROCESSES, "free": POOL_PROCESSES, "prefetch": 4 * POOL_PROCESSES}
        info = {"worker": name, "pool": "prefork", **slots, "reserved": 0, "running": 0}
        main.send(p.Describe(main.seq, {**info, "tasks": [], "inbox": inbox}))
        yield from self._declare_queue(f"{name}.{_PIDBOX}", _PIDBOX, "", _MAILBOX)
        yield from _call(main, p.Consume, _CONTROL_CONSUMER, f"{name}.{_PIDBOX}", 1000)
        if self._gossips:
            events = f"{_EVENTS}.{uuid.uuid4()}"
            yield from self._declare_queue(events, _EVENTS, "worker.#", _EVENT_EXPIRY)
            yield from _call(main, p.Consume, _EVENT_CONSUMER, events, 1000)
        yield from _call(main, p.WatchResults, (f"raftmq-worker-inbox-{inbox}",))
        self._pool = [self._connect() for _ in range(POOL_PROCESSES)]  # real ones connect on use
        yield from _wait(*self._pool)
        arguments = {"x-ends-tasks": True, "x-ends-removed-tasks": True, "x-worker": name}
        arguments["x-code-version"] = self._code
        yield from _call(main, p.Consume, _TASK_CONSUMER, QUEUE, 16, False, 0, arguments)
        self.is_ready = True

    def _mingle(self) -> Steps:
        main, key = self._main, str(uuid.uuid4())
        queue = f"{key}.{_REPLIES}"
        yield from self._declare_queue(queue, _REPLIES, key, _MAILBOX)
        self._control = self._connect()
        yield from _declare_exchange(self._control, _PIDBOX)
        _publish(self._control, _PIDBOX, "", key, " " * 280)
        yield from self._declare_queue(queue, _REPLIES, key, _MAILBOX)
        yield from _call(main, p.Consume, _REPLY_CONSUMER, queue, 1000)
        self._mingled_at = time.monotonic()
        while time.monotonic() < self._mingled_at + MINGLE_S:
            yield
        yield from _call(main, p.Cancel, p.MEMORY_SHARD, _REPLY_CONSUMER)

    def _declare_queue(self, name: str, exchange: str, key: str, arguments: Any) -> Steps:
        yield from _declare_exchange(self._main, exchange)
        yield from _call(self._main, p.DeclareQueue, name, False, False, True, True, arguments)
        yield from _call(self._main, p.BindQueue, name, exchange, key, None)

    def _on_delivery(self, delivery: p.MessageDelivery) -> None:
        headers = p.headers_of(delivery.payload)
        if delivery.consumer == _TASK_CONSUMER:
            self._run_task(delivery, headers["task"], headers["id"])
            return
        self._unsettled[delivery.queue].append(delivery.id)
        if delivery.consumer == _EVENT_CONSUMER:
            self.gossiped += 1
            is_gone = delivery.routing_key == "worker.offline"
            (self._others.discard if is_gone else self._others.add)(headers["hostname"])
        elif delivery.consumer == _CONTROL_CONSUMER:
            control = self._control
            control.send(p.DeclareExchange(control.seq, _REPLIES, "direct", *[False] * 4, None))
            _publish(control, _REPLIES, headers["hostname"], self._name, " " * 40)
        else:
            self._mingled_at = time.monotonic()

    def _run_task(self, delivery: p.MessageDelivery, task: str, task_id: str) -> None:
        main, process = self._main, self._pool[self.finished % POOL_PROCESSES]
        message = delivery.shard, delivery.queue
        main.send(p.SettleMessages(main.seq, *message, Outcome.BEGUN, (delivery.id,)))
        end = TaskEnd(task, task_id, EndState.SUCCESS, 2000, 4, delivery.sent_ms, self._name, "()")

        def count(_: object) -> None:
            self.finished += 1

        def finish(_: object) -> None:
            ends = (msgspec.msgpack.encode(end),)
            main.send(
                p.SettleMessages(main.seq, *message, Outcome.ENDED, (delivery.id,), ends), count
            )

        store = p.PutResult(process.seq, RESULT_KEY + task_id, bytes(210), 86_400_000, True)
        process.send(store, finish)


def _wait(*connections: LightConnection) -> Steps:
    while not all(each.welcome for each in connections):
        yield


def _call(connection: LightConnection, kind: Any, *fields: Any) -> Steps:
    """Send an operation once the session is open, and wait for its response."""
    yield from _wait(connection)
    responses: list[object] = []
    connection.send(kind(connection.seq, *fields), responses.append)
    while not responses:
        yield


def _declare_exchange(connection: LightConnection, name: str) -> Steps:
    flags = name in (_EVENTS, QUEUE), False, False, False
    return _call(connection, p.DeclareExchange, name, _EXCHANGES[name], *flags, None)


def _publish(connection: LightConnection, exchange: str, key: str, sender: str, body: str) -> None:
    payload = p.encode_content(p.Content(_PROPERTIES, {"hostname": sender}, body.encode()))
    connection.send(p.Publish(connection.seq, exchange, key, False, 0, None, payload))
