"""Run periodic tasks with scheduler failover.

    celery -A examples.beat.tasks worker --loglevel INFO
    celery -A examples.beat.tasks beat -S raftmq --loglevel INFO      # in two terminals

One scheduler is active and the other is on standby. If you kill the active one, the standby resumes
after the last run, without repeating or skipping any.
"""

import os

from celery import Celery
from celery.schedules import crontab

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("beat_example", broker=URL, backend=URL)
app.conf.update(
    beat_scheduler="raftmq",
    raftmq_beat={"ttl": 3.0},
    beat_schedule={
        "count": {"task": "count", "schedule": 1.0},
        "every-night": {"task": "count", "schedule": crontab(hour=4, minute=0)},
    },
)


@app.task(bind=True, name="count")
def count(self) -> str:
    """Return the scheduled time of this run, which appears in the worker's log."""
    return f"due at {self.request.beat_due}"
