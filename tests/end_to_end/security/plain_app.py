"""A Celery application that has no settings and does not import RaftMQ."""

import time
from pathlib import Path

from celery import Celery

app = Celery("plain", set_as_current=False)


@app.task(name="hang_once", shared=False)
def hang_once(path: str) -> str:
    if not Path(path).exists():
        Path(path).touch()
        time.sleep(600)
    return "recovered"
