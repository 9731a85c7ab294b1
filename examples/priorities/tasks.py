"""Use priorities 0 to 9, which work on any queue without a special declaration.

    python -m examples.priorities.send
    celery -A examples.priorities.tasks worker --concurrency 1 --loglevel INFO

Higher priorities run first, as in RabbitMQ and unlike Kombu's Redis transport. To see the order,
send the tasks before you start the worker. Even with a prefetch of 1, a task that the worker has
already reserved cannot be overtaken.
"""

import os

from celery import Celery

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("priorities", broker=URL, backend=URL)
app.conf.task_default_queue = "by_priority"


@app.task
def handle(what: str) -> str:
    """Return the label, so that the worker's log shows the execution order."""
    return what
