"""Celery application that dead-letters failed tasks, for `test_dead_letters`."""

import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery

from kombu_transport import safe_defaults
from tests.support.celery_app import URL, append

app = Celery("failing", broker=os.environ.get(URL), backend=os.environ.get(URL))
safe_defaults(app, keep_failed=True)


@app.task
def fail(repaired: str) -> str:
    """Fail until the file `repaired` exists."""
    if not Path(repaired).exists():
        raise ValueError("not repaired")
    return "repaired"


@app.task(acks_late=False)
def fail_early() -> None:
    raise ValueError("acknowledged before")


@app.task(ignore_result=True)
def fail_without_result() -> None:
    raise ValueError("no result")


@app.task(bind=True, autoretry_for=(KeyError,), max_retries=2, default_retry_delay=0)
def fail_each_time(self: Any, path: str) -> None:
    """Append the retry count and fail, on every attempt."""
    append(path, self.request.retries)
    raise KeyError("again")


@app.task(time_limit=1)
def take_too_long() -> None:
    time.sleep(60)


@app.task(time_limit=1, acks_on_timeout=False)
def time_out_once(path: str) -> None:
    if not Path(path).exists():
        Path(path).touch()
        time.sleep(60)


@app.task(acks_late=False)
def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(acks_late=False)
def wait(path: str) -> None:
    """Append a line and sleep for ten minutes."""
    append(path, "begins")
    time.sleep(600)


@app.task(acks_late=False)
def fail_then_wait(path: str) -> None:
    """Fail on the first run, and sleep for ten minutes on later runs."""
    is_first = not Path(path).exists()
    append(path, "begins")
    if is_first:
        raise ValueError("the first run")
    time.sleep(600)


@app.task(bind=True, default_retry_delay=0)
def succeed_later(self: Any) -> int:
    if not self.request.retries:
        raise self.retry()
    return int(self.request.retries)


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def echo(value: Any) -> Any:
    return value


@app.task
def note(request: Any, error: Any, traceback: Any, path: str) -> None:
    """Append the failed task's id. Used as an errback."""
    append(path, request.id)


@app.task
def leave(path: str, how: str, times: int) -> str:
    """Append a line, and end the process in the first `times` runs."""
    append(path, "begins")
    if len(Path(path).read_text().split()) <= times:
        if how == "signal":
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(60)
        raise KeyboardInterrupt if how == "interrupt" else SystemExit(3)
    return "stayed"


leave_early = app.task(leave.run, name="leave_early", acks_late=False)
