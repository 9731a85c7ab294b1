"""Sends the operations of many Celery producers and prefork workers, without running Celery.

The operations match those of a real task with late acknowledgement and a stored result:

    producer       Publish with Celery's headers; waits for the confirmation
    worker         receives the delivery
    pool process   PutResult, on its own connection
    worker         SettleMessages with the run's record, once the result is stored
"""

import random
import time
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from benchmarks.light_client import LightClients, LightConnection, LoadError
from broker import protocol as p
from broker.services.results.routes import DEFERRED_VALUE
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd

POOL_PROCESSES = 4
TASK_NAMES = [f"shop.tasks.step_{number:02}" for number in range(20)]
RESULT_TTL_MS = 86_400_000
READ_BACK_EVERY = 100
"""One result in this many is read back after the run."""

_ID = "00000000-0000-4000-8000-000000000000"
_CONSUMER_ARGUMENTS = {"x-ends-tasks": True, "x-ends-removed-tasks": True, "x-code-version": 1}
_RESULT = (
    b'{"status": "SUCCESS", "result": 3, "traceback": null, "children": [], "date_done": '
    b'"2026-01-01T00:00:00.000000+00:00", "task_id": "%b", "raftmq_run": [%d, %d, 0]}'
)


def celery_payload(task: str, task_id: str) -> bytes:
    """Return the message that Celery publishes for `task.delay(1, 2)`."""
    properties = {
        "correlation_id": task_id,
        "reply_to": "f15b9c03-db45-30dc-9194-f3c7f71c9ad3",
        "delivery_mode": 2,
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "priority": 0,
    }
    headers = {
        "lang": "py",
        "task": task,
        "id": task_id,
        **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index")),
        "retries": 0,
        "timelimit": [None, None],
        "root_id": task_id,
        "parent_id": None,
        "argsrepr": "(1, 2)",
        "kwargsrepr": "{}",
        "origin": "gen1000@web",
        "ignore_result": False,
        "replaced_task_nesting": 0,
        "stamped_headers": None,
        "stamps": {},
    }
    body = b'[[1, 2], {}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
    return p.encode_content(p.Content(properties, headers, body))


_TEMPLATES = [celery_payload(name, _ID).split(_ID.encode()) for name in TASK_NAMES]
_ID_AT = slice(len(_TEMPLATES[0][0]), len(_TEMPLATES[0][0]) + len(_ID))
_encode = msgspec.msgpack.Encoder().encode


class CeleryLoad:
    """Producers and workers whose tasks take no time.

    Args:
        homes: The node's host:port for each queue's producers and workers. Real clients move to
            their queue's leader.
        addresses: The nodes that the pool processes are spread over.
    """

    def __init__(
        self,
        clients: LightClients,
        homes: Mapping[str, str],
        addresses: Sequence[str],
        *,
        producers: int,
        workers: int,
    ) -> None:
        self.published = self.confirmed = self.completed = 0
        self.longest_s = 0.0  #: the longest time from a publish to its task's acknowledgement
        self._clients, self._random = clients, random.Random()
        self._undelivered: dict[bytes, tuple[str, float]] = {}  #: name and publish time, by ID
        self._samples: dict[str, bytes] = {}
        self._unfinished_max = 2 * workers * POOL_PROCESSES
        queues = list(homes)
        self._idle: deque[tuple[LightConnection, str]] = deque()
        for number in range(producers):
            queue = queues[number % len(queues)]
            self._idle.append((clients.connect(homes[queue], "gunicorn"), queue))
        for number in range(workers):
            queue, name = queues[number % len(queues)], f"celery@worker{number}"
            worker = clients.connect(homes[queue], "celery worker")
            pool = deque(
                clients.connect(addresses[at % len(addresses)], "celery worker")
                for at in range(number * POOL_PROCESSES, (number + 1) * POOL_PROCESSES)
            )
            worker.on_delivery = partial(self._run_task, worker, name, pool)
            clients.wait_idle()
            arguments = {**_CONSUMER_ARGUMENTS, "x-worker": name}
            worker.send(p.Consume(worker.seq, 1, queue, POOL_PROCESSES, False, 0, arguments))
        clients.wait_idle()

    def run(self, seconds: float, rate: float = 0.0) -> None:
        """Publish `rate` tasks per second at random times, or as many as the workers complete."""
        now = due = time.monotonic()
        deadline = now + seconds
        while now < deadline:
            while due <= now and self._has_capacity():
                self._publish(now)
                due += self._random.expovariate(rate) if rate else 0.0
            self._clients.poll(due - now if due > now else 0.05)
            now = time.monotonic()

    def verify(self) -> None:
        """Raise `LoadError` unless each task was delivered once, stored and acknowledged."""
        clients = self._clients
        resyncs = max(each.resyncs for each in clients.connections.values())
        what = f"the remaining tasks, after {resyncs} leader changes or lost frames"
        clients.run_until(lambda: self.published == self.confirmed == self.completed, what)
        reader, keys = self._idle[0][0], list(self._samples)
        while keys:
            part, keys = keys[:100], keys[100:]
            values = clients.call(reader, p.GetResults(reader.seq, tuple(part)))
            for key, value in zip(part, values, strict=True):
                if value == DEFERRED_VALUE:
                    keys.append(key)
                elif value != self._samples[key]:
                    raise LoadError(f"the result {key} is missing or has changed: {value!r}")

    def _has_capacity(self) -> bool:
        return bool(self._idle) and self.published - self.completed < self._unfinished_max

    def _publish(self, now: float) -> None:
        producer = connection, queue = self._idle.popleft()
        text = f"{self._random.getrandbits(128):032x}"
        task_id = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
        kind, raw_id = self.published % len(TASK_NAMES), task_id.encode()
        self._undelivered[raw_id] = TASK_NAMES[kind], now
        self.published += 1
        options, payload = {"key": p.task_key(task_id)}, raw_id.join(_TEMPLATES[kind])
        publish = p.Publish(connection.seq, "", queue, True, 0, options, payload)
        connection.send(publish, partial(self._on_published, producer))

    def _on_published(self, producer: tuple[LightConnection, str], _: object) -> None:
        self.confirmed += 1
        self._idle.append(producer)

    def _run_task(
        self,
        worker: LightConnection,
        name: str,
        pool: deque[LightConnection],
        delivery: p.MessageDelivery,
    ) -> None:
        raw_id = delivery.payload[_ID_AT]
        if raw_id not in self._undelivered:
            raise LoadError(f"task {raw_id!r} was delivered twice or never published")
        task, published_at = self._undelivered.pop(raw_id)
        task_id, process = raw_id.decode(), pool[0]
        pool.rotate()
        key, value = RESULT_KEY + task_id, _RESULT % (raw_id, delivery.sent_ms, delivery.id)
        if len(self._samples) * READ_BACK_EVERY <= self.completed:
            self._samples[key] = value
        ran_us = 1000 + self._random.getrandbits(14)
        end = TaskEnd(task, task_id, EndState.SUCCESS, ran_us, 4, delivery.sent_ms, name, "(1, 2)")

        def acknowledge(is_stored: object) -> None:
            if is_stored is not True:
                raise LoadError(f"the result of task {task_id} was not stored")
            shard, queue, ends = delivery.shard, delivery.queue, (_encode(end),)
            settle = p.SettleMessages(worker.seq, shard, queue, 0, (delivery.id,), ends)
            worker.send(settle, partial(self._on_acknowledged, published_at))

        process.send(p.PutResult(process.seq, key, value, RESULT_TTL_MS, True, True), acknowledge)

    def _on_acknowledged(self, published_at: float, _: object) -> None:
        self.completed += 1
        self.longest_s = max(self.longest_s, time.monotonic() - published_at)
