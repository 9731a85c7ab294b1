"""A minimal Celery application with RaftMQ as its broker and result backend.

    celery -A examples.celery_app.tasks worker --loglevel INFO
    python -m examples.celery_app.send

If its worker crashes, a task fails and is kept until you retry it. `add` is safe to repeat, so it
has `acks_late`, and runs again by itself.
"""

import os

from celery import Celery

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("example", broker=URL, backend=URL)


@app.task(acks_late=True)
def add(x: int, y: int) -> int:
    """Add two numbers. The result appears in the worker's log."""
    return x + y


@app.task(bind=True, max_retries=3)
def fragile(self, fail_times: int) -> str:  # type: ignore[no-untyped-def]
    """Retry `fail_times` times, then succeed."""
    if self.request.retries < fail_times:
        raise self.retry(countdown=0.1)
    return f"done after {self.request.retries} retries"
