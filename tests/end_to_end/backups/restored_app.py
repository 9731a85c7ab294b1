"""Tasks that record their runs. Workers of an earlier release import this module too."""

import os
import time

from celery import Celery

app = Celery("restored", broker=os.environ["RAFTMQ_TEST_URL"], backend=os.environ["RESULTS"])


def work(*labels):
    with open(os.environ["RUNS"], "a") as runs:
        runs.write(f"{labels[-1]}\n")
    time.sleep(3600 * (labels[-1] == "running"))
    return labels[-1]


for name in ("work", "ship", "confirm", "refund"):
    app.task(work, name=name)
