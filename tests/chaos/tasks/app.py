"""Tasks for the chaos run. Each writes a line when it starts and when it finishes."""

from __future__ import annotations

import os
import time

from celery import Celery

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from tests.support.celery_app import URL, append

app = Celery("chaos", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(
    task_default_queue="chaos",
    task_reject_on_worker_lost=True,
    broker_transport_options={"silence_grace": 10},  # for workers that die with their node
    result_backend_transport_options={"silence_grace": 10},
    worker_prefetch_multiplier=2,
    broker_connection_retry_on_startup=True,
)


def _work(path: str, number: int, seconds: float) -> int:
    append(path, number, "begins", time.time())
    time.sleep(seconds)
    append(path, number, "ends", time.time())
    return number


@app.task(acks_late=False)
def early(path: str, number: int, seconds: float) -> int:
    """Run with early acknowledgement, so at most once."""
    return _work(path, number, seconds)


@app.task(acks_late=True)
def late(path: str, number: int, seconds: float) -> int:
    """Run with late acknowledgement, so until a run succeeds."""
    return _work(path, number, seconds)


@app.task(acks_late=True)
def total(numbers: list[int]) -> int:
    """Sum the results of a chord's header."""
    return sum(numbers)
