"""A Celery application whose task names and errors contain control characters."""

import os

from celery import Celery

from tests.support.celery_app import URL

NAME = "a\x1b]0;title\x07\x7f\x9b\u200f\u202e\nFORGED"
TASK = f"{NAME}.task"

app = Celery("unusual", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(task_default_queue=NAME, broker_connection_retry_on_startup=True)


@app.task(name=TASK, shared=False)
def fail(*_):
    raise ValueError(NAME.replace("\n", " "))  # a traceback keeps its line breaks
