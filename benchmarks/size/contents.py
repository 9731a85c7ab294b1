"""Fills a node with data, and grows it from one size to the next."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from benchmarks.celery_load import celery_payload
from benchmarks.history import TRACEBACK
from benchmarks.light_client import LightClients
from broker import protocol as p
from broker.client import Content, EndState
from broker.wire.keys import KEY
from broker.wire.task_ends import KeptMessage, TaskEnd, encode_end
from broker.wire.tasks import RecordRun

BACKLOG = "imports"
"""The queue of the waiting tasks. It has no consumer."""
TENANTS = "tenants"
"""The queue with the fairness keys."""
BATCH = 250
UNCONFIRMED_MAX = 2000
WAIT_S = 300.0
RESULT_TTL_MS = 86_400_000

WAITING, FINISHED, RESULT, OTHER = range(4)
"""Series of task IDs."""

Operation = Callable[[int], Any]
"""Builds an operation, given its seq."""

_PLACEHOLDER = "x" * 36
_PAYLOAD = celery_payload("shop.tasks.step0", _PLACEHOLDER).split(_PLACEHOLDER.encode())
_RESULT = b'{"status":"SUCCESS","result":3,"traceback":null,"children":[],"task_id":"%s"}'


@dataclass(frozen=True, slots=True)
class Size:
    """The amount of each kind of data. The defaults are the benchmark's smallest size."""

    waiting: int = 1000  #: tasks in `BACKLOG`
    history: int = 1000  #: successful runs
    failures: int = 1000  #: failed runs, each with its message
    results: int = 1000
    names: int = 20  #: task names, each with at least one run
    keys: int = 100  #: fairness keys in `TENANTS`, each with one task
    queues: int = 10  #: further queues, each with one task


EMPTY = Size(0, 0, 0, 0, 0, 0, 0)


def task_id(series: int, number: int) -> str:
    """Return a reproducible ID that is spread like a random one."""
    text = f"{(4 * number + series + 1) * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128):032x}"
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def send_all(address: str, operations: Iterable[Operation]) -> None:
    """Send operations in large frames, and wait for all responses."""
    left = iter(operations)
    with closing(LightClients()) as clients:
        sender = clients.connect(address)
        clients.wait_idle()
        while batch := [build(seq) for seq, build in enumerate(islice(left, BATCH), sender.seq)]:
            sender.send_batch(batch)
            clients.run_until(lambda: len(sender.pending) < UNCONFIRMED_MAX, "confirms", WAIT_S)
        clients.run_until(lambda: not sender.pending, "confirms", WAIT_S)


def publish(queue: str, id: str, key: str = "", **options: int) -> Operation:
    """Return the operation that `delay()` sends."""
    payload = id.encode().join(_PAYLOAD)
    if key:
        plain = p.decode_content(payload)
        headers = {**plain.headers, KEY: key}
        payload = p.encode_content(Content(plain.properties, headers, plain.body))
    options["key"] = p.task_key(id)
    return lambda seq: p.Publish(seq, "", queue, True, 0, options, payload)


def finish(name: str, id: str, number: int, *, fails_in: str = "") -> Operation:
    """Return the operation that records a run. It is a failure if `fails_in` names a queue."""
    ran_us, now_ms = number * 7919 % 900_000, int(time.time() * 1000)
    worker, arguments = f"w{number % 30}@web", f"({number}, 'EUR')"
    end = TaskEnd(name, id, EndState.SUCCESS, ran_us, number % 700, now_ms, worker, arguments)
    if fails_in:
        end.state, end.error, end.message = EndState.FAILURE, "LookupError", f"no order {number}"
        end.traceback, end.kept = TRACEBACK, KeptMessage("", fails_in, 0, celery_payload(name, id))
    return partial(RecordRun, queue=fails_in or "celery", end=encode_end(end))


def declare(queue: str) -> Operation:
    """Return the operation that declares a durable queue."""
    return partial(p.DeclareQueue, name=queue)


def waiting_tasks(old: Size, new: Size) -> Iterator[Operation]:
    """Yield the publishes that grow the backlog."""
    return (publish(BACKLOG, task_id(WAITING, n)) for n in range(old.waiting, new.waiting))


def add_other_data(address: str, old: Size, new: Size) -> None:
    """Grow everything except the backlog."""
    queues = range(old.queues, new.queues)
    send_all(address, map(declare, [BACKLOG, TENANTS, *(f"queue{n}" for n in queues)]))
    send_all(address, (publish(f"queue{n}", task_id(OTHER, 4 * n)) for n in queues))
    send_all(address, _other_data(old, new))


def _other_data(old: Size, new: Size) -> Iterator[Operation]:
    for n in range(old.keys, new.keys):
        yield publish(TENANTS, task_id(OTHER, 4 * n + 1), f"tenant-{n}")
    for n in range(old.names, new.names):
        yield finish(f"shop.tasks.step{n}", task_id(OTHER, 4 * n + 2), n)
    for n in range(old.results, new.results):
        id = task_id(RESULT, n)
        key, value = f"celery-task-meta-{id}", _RESULT % id.encode()
        yield partial(p.PutResult, key=key, value=value, ttl_ms=RESULT_TTL_MS, final=True)
    # Failures are spread among the successes, as they are in a real history.
    successes, failures = range(old.history, new.history), range(old.failures, new.failures)
    stride = max(1, len(failures))
    for part in range(stride):
        for n in successes[part::stride]:
            yield finish(f"shop.tasks.step{n % new.names}", task_id(FINISHED, n), n)
        for n in failures[part : part + 1]:
            yield finish(f"shop.tasks.step{n % 5}", task_id(OTHER, 4 * n + 3), n, fails_in="celery")
