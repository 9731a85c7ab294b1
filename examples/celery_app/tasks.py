"""A minimal Celery application that uses the recommended configuration.

    celery -A examples.celery_app.tasks worker --loglevel INFO
    python -m examples.celery_app.send

With `safe_defaults`, a task is redelivered if its worker crashes. RaftMQ has no visibility timeout,
so even a task that runs for hours is not redelivered while its worker is alive.
"""

from __future__ import annotations

import os

from celery import Celery

from raftmq import safe_defaults

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("example", broker=URL, backend=URL)
safe_defaults(app)


@app.task
def add(x: int, y: int) -> int:
    """Add two numbers. The result appears in the worker's log."""
    return x + y


@app.task(bind=True, max_retries=3)
def fragile(self, fail_times: int) -> str:  # type: ignore[no-untyped-def]
    """Retry `fail_times` times, then succeed."""
    if self.request.retries < fail_times:
        raise self.retry(countdown=0.1)
    return f"done after {self.request.retries} retries"
