"""A Celery app for tests of the result backend, with small, predictable tasks."""

import ctypes
import json
import os
import signal
import time
from typing import Any

from celery import Celery, chord, group  # noqa: F401  (chord: for programs of tests)
from celery.exceptions import TaskRevokedError

from kombu_transport import is_cancelled
from tests.support.celery_app import CONFIGURATION, URL, append, delivery_info

app = Celery("results", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=1,
    broker_connection_retry_on_startup=True,
    result_extended=True,
)
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


class OwnError(Exception):
    """An application exception, raised with two arguments."""


@app.task  # type: ignore[untyped-decorator]
def add(x: int, y: int) -> int:
    return x + y


@app.task  # type: ignore[untyped-decorator]
def total(numbers: list[Any]) -> int:
    return sum(total.run(n) if isinstance(n, list) else n for n in numbers)


@app.task  # type: ignore[untyped-decorator]
def fail(text: str) -> None:
    raise OwnError(text, 7)


@app.task  # type: ignore[untyped-decorator]
def note(path: str, *words: object) -> None:
    """Record a line with these words."""
    append(path, *words)


@app.task  # type: ignore[untyped-decorator]
def begin(path: str, number: int) -> int:
    """Record the number and the process ID."""
    append(path, number, os.getpid())
    return number


@app.task  # type: ignore[untyped-decorator]
def die() -> None:
    """Kill this process before any of its other threads can run."""
    os.kill(os.getpid(), signal.SIGKILL)


@app.task  # type: ignore[untyped-decorator]
def hold(path: str, number: int, gate: str) -> int:
    """Run until the file `gate` exists, recording a line at the start and at the end."""
    append(path, number)
    while not os.path.exists(gate):
        time.sleep(0.02)
    append(path, number)
    return number


@app.task  # type: ignore[untyped-decorator]
def note_failure(request: Any, error: Exception, traceback: Any, path: str) -> None:
    """Record the error. For use as an errback."""
    append(path, type(error).__name__, str(error))


@app.task(bind=True)  # type: ignore[untyped-decorator]
def replaced(self: Any, x: int, y: int) -> Any:
    return self.replace(add.si(x, y))


@app.task(bind=True)  # type: ignore[untyped-decorator]
def grown(self: Any, x: int) -> int:
    """Add another task to the chord that this task is part of."""
    self.add_to_chord(add.si(x, 100))
    return x


@app.task  # type: ignore[untyped-decorator]
def slow(seconds: float, value: Any = None) -> Any:
    time.sleep(seconds)
    return value


@app.task  # type: ignore[untyped-decorator]
def hang_once(path: str, value: int) -> int:
    """Record the delivery, then hang unless it is a redelivery."""
    redelivered = bool(delivery_info(hang_once).get("redelivered"))
    append(path, value, "again" if redelivered else "first")
    if not redelivered:
        time.sleep(600)
    return value


@app.task(bind=True, max_retries=3)  # type: ignore[untyped-decorator]
def flaky(self: Any, path: str) -> str:
    """Retry on the first run and succeed on the second."""
    append(path, "run")
    if self.request.retries == 0:
        raise self.retry(countdown=0.1)
    return "done"


@app.task(bind=True)  # type: ignore[untyped-decorator]
def children(self: Any) -> str:
    group(add.s(1, n) for n in range(2)).apply_async()
    return "parent"


@app.task  # type: ignore[untyped-decorator]
def run_until_cancelled(path: str) -> None:
    """Record the start, then run until the task is cancelled."""
    append(path, "begins")
    while not is_cancelled():
        time.sleep(0.02)
    raise TaskRevokedError


@app.task(bind=True)  # type: ignore[untyped-decorator]
def hold_again(self: Any, path: str) -> None:
    """Record each attempt. The first one retries, and the second one hangs."""
    append(path, self.request.retries)
    if not self.request.retries:
        raise self.retry(countdown=0)
    time.sleep(600)


@app.task(bind=True)  # type: ignore[untyped-decorator]
def report(self: Any, path: str, steps: int, gate: str = "/", then: str = "return") -> Any:
    """Once the file `gate` exists, store progress, record a line, and end as `then` specifies."""
    self.update_state(state="WAITING")
    while not os.path.exists(gate):
        time.sleep(0.02)
    for step in range(steps):
        self.update_state(state="PROGRESS", meta=step)
    if path:
        append(path, self.request.id, os.getpid())
    if then == "raise":
        raise OwnError("after its progress", 7)
    if then == "hang":
        time.sleep(600)
    if then == "hold the GIL":
        ctypes.PyDLL(None).sleep(600)
    return steps
