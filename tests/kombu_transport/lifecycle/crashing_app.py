"""Tasks that crash their process or worker, or requeue themselves."""

from __future__ import annotations

import os
import signal
import sys

from celery.exceptions import Reject

from tests.support.results_app import app, append


@app.task(name="crash")
def crash(path: str, times: int = 1000) -> str:
    append(path, "run")
    if len(_lines(path)) <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


@app.task(name="crash worker")
def crash_worker(path: str) -> None:
    """Kill a prefork worker's main process and this pool process, as a container's limit does."""
    append(path, "run")
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="retried if lost", retry_on_worker_lost=True)
def retried_if_lost() -> str:
    return "retried"


@app.task(name="exit")
def exit_process(path: str) -> None:
    append(path, "run")
    sys.exit(1)


@app.task(name="requeue")
def requeue(path: str, times: int) -> str:
    append(path, "run")
    if len(_lines(path)) <= times:
        raise Reject("later", requeue=True)
    return "done"


def _lines(path: str) -> list[str]:
    with open(path) as file:
        return file.readlines()
