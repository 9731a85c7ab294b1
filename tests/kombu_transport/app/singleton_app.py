"""Singleton tasks that record when they ran and with which fencing token."""

import ctypes
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery

from kombu_transport import SingletonTask, singleton
from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("singleton", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))

TTL_S = 2.0
LONG_TTL_S = 600.0
"""Outlasts any test, so a dead worker's task is redelivered while its lease is still valid."""
QUICK: dict[str, Any] = {"ttl": TTL_S, "countdown": 0.2, "countdown_max": 0.4, "bind": True}


def stay(task: Any, path: str, number: int, until: str, seconds: float = 60.0) -> None:
    """Run until the file `until` exists or `seconds` have passed.

    Appends a line at the start and at the end: number, "begins" or "ends", fencing token.
    """
    append(path, number, "begins", task.lock_token)
    give_up = time.monotonic() + seconds
    while not Path(until).exists() and time.monotonic() < give_up:
        time.sleep(0.02)
    append(path, number, "ends", task.check_lock())


@singleton(app.task, key="key", **QUICK)
def one(self: Any, path: str, number: int, key: str, seconds: float, until: str = "/none") -> int:
    stay(self, path, number, until, seconds)
    return number


@singleton(app.task, key="key", limit=2, **QUICK)
def two(self: Any, path: str, number: int, key: str, seconds: float, until: str = "/none") -> int:
    stay(self, path, number, until, seconds)
    return number


@singleton(app.task, key="key", on_running="skip", wait=20, **QUICK)
def wait_then_skip(self: Any, path: str, number: int, key: str, seconds: float) -> int:
    stay(self, path, number, "/none", seconds)
    return number


@singleton(app.task, key="key", on_running="skip", acks_late=True, **{**QUICK, "ttl": LONG_TTL_S})
def skip(self: Any, path: str, number: int, key: str, until: str) -> int:
    stay(self, path, number, until)
    return number


@singleton(app.task, key=lambda path, number, key, until: key, on_running="reject", **QUICK)
def reject(self: Any, path: str, number: int, key: str, until: str) -> int:
    stay(self, path, number, until)
    return number


@singleton(app.task, key="key", acks_late=True, max_retries=1, autoretry_for=(KeyError,), **QUICK)
def ends(self: Any, path: str, number: int, key: str, how: str) -> None:
    """Finish the first attempt as `how` specifies: return, retry, fail, time out or crash."""
    append(path, number, "begins", self.lock_token)
    if self.request.retries == 0:
        if how == "retries":
            raise self.retry(countdown=3)
        if how == "fails":
            raise ValueError("as it was told to")
        if how in ("soft", "hard"):
            time.sleep(60)
        # Count the runs to crash only once: a task that was rescheduled to wait for the dead
        # process's lease is not marked as redelivered.
        if how == "is killed" and Path(path).read_text().count("begins") == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    append(path, number, "ends", self.lock_token)


@app.task(bind=True, base=SingletonTask, singleton_key="key", singleton_ttl=TTL_S)
def loses(self: Any, path: str, key: str) -> None:
    """Run until the task's lock is broken."""
    append(path, 1, "begins", self.lock_token)
    while True:
        self.check_lock()
        time.sleep(0.02)


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def times(x: int, y: int) -> int:
    return x * y


@singleton(app.task, ttl=LONG_TTL_S, bind=True)
def hold_gil(self: Any, path: str, seconds: int) -> int:
    append(path, 0, "begins", self.lock_token)
    ctypes.PyDLL(None).sleep(seconds)
    time.sleep(1)  # the client's thread would now find that its session has expired
    return self.check_lock()
