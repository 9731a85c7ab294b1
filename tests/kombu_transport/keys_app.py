"""Celery application for the fairness key tests, with Celery's default settings."""

import json
import os
import time
from typing import Any
from urllib.request import urlopen

from celery import Celery

from kombu_transport import Hold
from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("keys", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


def _key(task: Any) -> str:
    return str((task.request.headers or {}).get("x-key") or "-")


@app.task(bind=True, ignore_result=True, name="work")
def work(self: Any, path: str, seconds: float) -> None:
    """Append a line with the fairness key and the start time, then sleep."""
    append(path, _key(self), time.time())
    time.sleep(seconds)


@app.task(bind=True, ignore_result=True, name="call")
def call(self: Any, api: str, seconds: float = 0.0) -> None:
    urlopen(f"{api}/{_key(self)}", timeout=10).close()
    time.sleep(seconds)


@app.task(bind=True, autoretry_for=(Exception,), max_retries=0, name="hold_once")
def hold_once(self: Any, path: str, seconds: float) -> list[Any]:
    is_first = not os.path.exists(path)
    append(path, _key(self), time.time())
    if is_first:
        raise Hold(seconds)
    return [self.request.retries, bool(self.request.delivery_info["redelivered"])]


@app.task(bind=True, name="own_key")
def own_key(self: Any, *earlier: Any, retries: int = 0) -> str:
    if self.request.retries < retries:
        raise self.retry(countdown=0.05)
    return _key(self)


@app.task(name="send")
def send(options: dict[str, Any]) -> str:
    """Send a task from inside a nested direct task call, and return its id."""
    return str(send_directly(options))


@app.task(name="send_directly")
def send_directly(options: dict[str, Any]) -> str:
    return str(own_key.apply_async(**options).id)
