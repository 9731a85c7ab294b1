"""The Celery application of `task_situations`."""

import os
import threading

from celery import Celery

from kombu_transport import safe_defaults
from tests.support.celery_app import URL

app = Celery("situations", broker=os.environ.get(URL), backend=os.environ.get(URL))
safe_defaults(app, keep_failed=True)
app.conf.update(task_acks_late=True, task_track_started=False, worker_prefetch_multiplier=2)
app.conf.broker_transport_options = {"unknown_task_wait": 3600}


@app.task(name="succeed")  # type: ignore[untyped-decorator]
def succeed() -> None:
    pass


@app.task(name="fail")  # type: ignore[untyped-decorator]
def fail() -> None:
    raise KeyError("currency")


@app.task(name="retry")  # type: ignore[untyped-decorator]
def retry() -> None:
    raise retry.retry(countdown=3600)


@app.task(name="block")  # type: ignore[untyped-decorator]
def block() -> None:
    threading.Event().wait()
