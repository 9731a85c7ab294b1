"""Tasks for workers that are shut down while they are busy."""

import json
import os
import time
from pathlib import Path

from celery import Celery

from tests.support.celery_app import CONFIGURATION, URL, append

PIPE_BYTES = 65_536

app = Celery("shutdown", broker=os.environ.get(URL), set_as_current=URL in os.environ)
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


@app.task(name="work", shared=False, bind=True)
def work(self, folder, name, gate=""):
    append(f"{folder}/starts", name)
    while gate and not Path(folder, gate).exists():
        time.sleep(0.02)
    if name == "fails":
        raise ValueError("x" * 2 * PIPE_BYTES)
    if name == "retries" and not self.request.retries:
        raise self.retry(countdown=0)
    return name
