"""The Celery app for tests, with tasks that record their executions in a file.

Each line is appended in a single write, so lines from different processes do not interleave and
every execution, including a duplicate, leaves its own line.
"""

import json
import os
import time
from typing import Any

from celery import Celery

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu

URL = "RAFTMQ_TEST_URL"
CONFIGURATION = "RAFTMQ_TEST_CELERY"

app = Celery("tests", broker=os.environ.get(URL))
app.conf.update(
    task_ignore_result=True,
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    broker_connection_retry_on_startup=True,
)
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


def append(path: str, *words: object) -> None:
    """Append one line to a file in a single write."""
    file = os.open(path, os.O_APPEND | os.O_CREAT | os.O_WRONLY, 0o644)
    try:
        os.write(file, (" ".join(map(str, words)) + "\n").encode())
    finally:
        os.close(file)


@app.task  # type: ignore[untyped-decorator]
def record(path: str, number: int) -> None:
    """Record the number and the worker's name."""
    append(path, number, record.request.hostname)


@app.task  # type: ignore[untyped-decorator]
def record_size(path: str, body: str) -> None:
    """Record the length of the body."""
    append(path, len(body))


@app.task  # type: ignore[untyped-decorator]
def hang_once(path: str, number: int) -> None:
    """Record the delivery, then hang unless it is a redelivery."""
    redelivered = bool(delivery_info(hang_once).get("redelivered"))
    append(path, number, "again" if redelivered else "first")
    if not redelivered:
        time.sleep(600)


@app.task  # type: ignore[untyped-decorator]
def hold(path: str, number: int, until: str, seconds: float = 60.0) -> int:
    """Run until the file `until` exists, recording "begins" and "ends" with the number."""
    append(path, number, "begins")
    give_up = time.monotonic() + seconds
    while not os.path.exists(until) and time.monotonic() < give_up:
        time.sleep(0.02)
    append(path, number, "ends")
    return number


@app.task(ignore_result=False)  # type: ignore[untyped-decorator]
def add(x: int, y: int) -> int:
    """Return the sum and store it as a result."""
    return x + y


@app.task(ignore_result=False)  # type: ignore[untyped-decorator]
def fail(text: str) -> None:
    """Raise ValueError."""
    raise ValueError(text)


def delivery_info(task: Any) -> dict[str, Any]:
    """Return Celery's delivery info for the running task."""
    info: dict[str, Any] | None = task.request.delivery_info
    return info or {}
