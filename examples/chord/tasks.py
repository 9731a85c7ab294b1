"""Run a chord with RaftMQ as both broker and result backend, so that Redis is not needed.

    celery -A examples.chord.tasks worker --loglevel INFO
    python -m examples.chord.run

The cluster counts each header task once, even if it is redelivered, and the body runs when all have
finished. The result is pushed to `get()`, which does not poll.
"""

import os

from celery import Celery

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("chord", broker=URL, backend=URL)


@app.task
def square(number: int) -> int:
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)
