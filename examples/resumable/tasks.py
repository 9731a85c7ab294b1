"""Add up the pages of a report in a task that survives a restart of its worker.

    celery -A examples.resumable.tasks worker --loglevel INFO
    python -m examples.resumable.run

While the task runs, stop the worker with Ctrl-C and start it again. It exits after the current
page, and the task continues with the next one.
"""

import os
import time

from celery import Celery

from raftmq import ResumableTask, resumable

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("resumable", broker=URL, backend=URL)


def read_page(number: int) -> int:
    time.sleep(0.2)
    return number


@resumable(app.task, bind=True)
def add_up(self: ResumableTask, pages: int) -> int:
    last, amount = self.progress or (0, 0)
    for page in range(last + 1, pages + 1):
        amount += read_page(page)
        self.checkpoint([page, amount], done=page, total=pages)
    return int(amount)
