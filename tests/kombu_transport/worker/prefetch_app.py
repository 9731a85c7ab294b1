"""Celery application whose tasks record when they start and whether they were read ahead."""

import json
import os
import time

from celery import Celery, signals

from kombu_transport import Hold, unique
from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("prefetch", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


@signals.task_received.connect
def note_read_ahead(request, **_):
    request.request_dict["is_read_ahead"] = request.message._is_read_ahead


def _is_first(path):
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        return False
    return True


def run(self, path, name, seconds=0.005, then=None, padding=""):
    """Record the start. The first task to be read ahead also performs the action `then`."""
    append(path, name, self.request.is_read_ahead, time.time())
    client = app.backend.client
    time.sleep(seconds)
    if then and self.request.is_read_ahead and _is_first(f"{path}.acted"):
        append(f"{path}.acted", name)
        if then == "hold":
            raise Hold(60)
        if then == "revoke":
            client.revoke_tasks([f"{os.path.basename(path)}-{name + 2}"])
        elif then == "pause":
            client.pause_queue(self.request.delivery_info["routing_key"])
        elif then == "send urgent":
            work.apply_async((path, "urgent"), queue=os.path.basename(path), priority=9)
        else:
            time.sleep(60)


work = app.task(bind=True, name="prefetch.work", shared=False)(run)
unique_work = unique(app.task, bind=True, key="name")(run)


@app.task(name="prefetch.throttled", shared=False)
def throttled(path, name):
    append(path, name)
    raise Hold(60)
