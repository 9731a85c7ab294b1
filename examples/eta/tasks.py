"""Schedule tasks with an ETA. They wait in the broker rather than in a worker.

    celery -A examples.eta.tasks worker --loglevel INFO
    python -m examples.eta.schedule

`countdown`, `eta` and `retry(countdown=...)` work as usual in Celery. The broker keeps the task on
disk until a few seconds before it is due, so it uses no worker memory or prefetch slot and survives
restarts of workers and nodes.
"""

import os

from celery import Celery

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("eta", broker=URL, backend=URL)


@app.task
def remind(who: str) -> str:
    """Send a reminder. The worker's log shows when the task ran."""
    return f"{who} was reminded"
