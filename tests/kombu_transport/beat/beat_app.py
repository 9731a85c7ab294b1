"""Celery application for tests with several schedulers. Its task records its due time."""

import json
import os
from typing import Any

from celery import Celery

from tests.support.celery_app import CONFIGURATION, URL, append

LINES = "RAFTMQ_TEST_LINES"

app = Celery("beaten", broker=os.environ.get(URL))
app.conf.task_ignore_result = True
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


@app.task(bind=True, name="note")
def note(self: Any, entry: str) -> None:
    """Append a line: entry name, due time, task id."""
    append(os.environ[LINES], entry, self.request.beat_due, self.request.id)
