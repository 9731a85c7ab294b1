"""Celery application with a task that can produce every run outcome."""

import os
import signal
import time

from celery.exceptions import Ignore, Reject

from tests.support.results_app import app

app.conf.broker_transport_options = {"unknown_task_wait": 0, **app.conf.broker_transport_options}


class ApiError(Exception):
    """An error that exposes response fields as attributes, as some client libraries do."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        return {"status": 502}.get(name)

    def __len__(self) -> int:
        return 0


@app.task(bind=True, name="ends", max_retries=1)
def ends(self, how: str, **more: object) -> None:
    first = not self.request.retries and not self.request.delivery_info["redelivered"]
    if how == "retry" and first:
        raise self.retry(exc=TimeoutError("the bank is slow"), countdown=0)
    if how == "requeue" and first:
        raise Reject("later", requeue=True)
    if how == "die" and first:
        os.kill(os.getpid(), signal.SIGKILL)
    if how in ("slow", "hang"):
        time.sleep(0.2 if how == "slow" else 60)
    errors = {
        "fail": KeyError("currency"),
        "odd": OSError(os.fsdecode(b"caf\xe9") + "x" * 1000),
        "api": ApiError("bad gateway"),
        "reject": Reject("no such customer"),
        "ignore": Ignore(),
    }
    if how in errors:
        raise errors[how]
