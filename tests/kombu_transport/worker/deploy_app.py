"""Two releases of an application. The new one adds a task, and an argument to another."""

import json
import os

from celery import Celery, signals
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


if "HOOKS" in os.environ:

    @signals.task_prerun.connect
    def remove_tenant(kwargs, **_):
        if kwargs.get("tenant") == "deleted":
            raise LookupError("no such tenant")
        kwargs.pop("tenant", None)

    class HookedTask(app.Task):
        autoretry_for = (Exception,)

        def before_start(self, task_id, args, kwargs):
            kwargs.pop("user", None)

        if os.environ["HOOKS"] == "call":

            def __call__(self, *args, language=None, **kwargs):
                return super().__call__(*args, **kwargs)

    app.Task = HookedTask


@app.task(name="stable")
def stable(value):
    return value


class InjectingTask(app.Task):
    def __call__(self, *args):
        return super().__call__(*args, factor=2)


@app.task(name="injected", base=InjectingTask)
def injected(value, factor):
    return value * factor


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
