"""Unique tasks that record their runs, and keep running until a test releases them."""

import os
import time
from pathlib import Path

from celery import Celery

from kombu_transport import SingletonTask, unique
from tests.support.celery_app import URL, append

app = Celery("unique", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(
    broker_transport_options={"session_grace": 2},
    worker_prefetch_multiplier=4,
    result_chord_retry_interval=0.1,
)


def render(self, page, version):
    """Append `version` to the file `page`, and then act as `version` specifies."""
    append(page, version)
    while version == "slow" and not Path(f"{page}.released").exists():
        time.sleep(0.02)
    if version == "failing" or (version == "flaky" and not self.request.retries):
        raise (ValueError if version == "failing" else ConnectionError)(version)
    if version == "postponed":
        raise self.retry(countdown=3600)
    return version


def define(name, **options):
    """Register `render` under another name. The `name` of `unique` is not the task's name."""

    def task(**more):
        return app.task(name=name, bind=True, shared=False, **more)

    return unique(task, key="page", **options)(render)


early = define("early", autoretry_for=(ConnectionError,), default_retry_delay=0)
late = define("late", acks_late=True)
debounced = define("debounced", quiet=3600)
locked = define("locked", base=SingletonTask, singleton_key="page", singleton_countdown=0.1)


@unique(app.task, key="page")
def follow(version, page):
    append(page, version)
    return version


@app.task
def echo(value):
    return value
