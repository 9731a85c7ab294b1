"""The Celery application and the producer process of `benchmarks.starts`, with stock settings.

As a script, it reads a task's name per line, and responds with the seconds until that task started.
"""

import os
import sys
import time
from pathlib import Path

from celery import Celery
from celery.signals import worker_ready

app = Celery(
    "starts", broker=os.environ["STEADY_BROKER_URL"], backend=os.environ["STEADY_RESULTS_URL"]
)
worker_ready.connect(lambda **_: Path(f"ready-{os.getpid()}").touch(), weak=False)


def read_clock() -> float:
    return time.monotonic()


app.task(name="early")(read_clock)
app.task(name="late", acks_late=True)(read_clock)

if __name__ == "__main__":
    for name in sys.stdin:
        sent = time.monotonic()
        print(app.tasks[name.strip()].delay().get() - sent, flush=True)
