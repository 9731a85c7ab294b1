"""Two releases of an application. The new one adds a task, and an argument to another."""

from __future__ import annotations

import json
import os

from celery import Celery
from celery.worker.request import Request

import kombu_transport  # noqa: F401  (registers the scheme)

URL = os.environ.get("RAFTMQ_TEST_URL")
RELEASE = os.environ.get("RELEASE")

app = Celery("deploy", broker=URL, backend=URL)
app.conf.update(json.loads(os.environ.get("RAFTMQ_TEST_CELERY", "{}")))


class CustomRequest(Request):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.is_custom = True


@app.task(name="stable")
def stable(value):
    return value


if RELEASE == "old":

    @app.task(name="changed", bind=True, Request=CustomRequest)
    def changed(self, value):
        return value

else:

    @app.task(name="changed", bind=True, Request=CustomRequest)
    def changed(self, value, plus=0):
        return value + plus

    @app.task(name="added")
    def added(value):
        return value
