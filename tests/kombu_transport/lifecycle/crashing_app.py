"""Tasks that crash their process or worker, or requeue themselves."""

import os
import signal
import sys
import time

from celery.exceptions import Reject

from kombu_transport import resumable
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


@app.task(name="neighbor")
def neighbor(folder: str, name: str, count: int) -> str:
    """Run beside the other `count - 1` tasks in the first two workers, and alone afterward.

    The one called "greedy" kills the worker once those that can run beside it have started.
    """
    append(path := f"{folder}/{name}", "run")
    append(f"{folder}/all", name)
    if (runs := len(_lines(path))) <= 2:
        while name != "greedy" or len(_lines(f"{folder}/all")) < runs * count:
            time.sleep(0.05)
    else:
        time.sleep(0.5 if name == "greedy" else 1)  # long enough to be killed by a neighbor
    if name == "greedy":
        os.killpg(0, signal.SIGKILL)
    return name


@resumable(app.task, bind=True, name="advancing neighbor")
def advancing_neighbor(self, folder: str, name: str, count: int) -> str:
    """Advance in every run, and survive the fifth."""
    self.checkpoint(runs := (self.progress or 0) + 1)
    return name if runs == 5 else neighbor.run(folder, name, count)


@app.task(name="suspect")
def suspect(folder: str, name: str) -> str:
    """Crash the pool process twice, and then run until the test creates a file."""
    crash(f"{folder}/{name}", 2)
    append(f"{folder}/surviving", name)
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.05)
    return name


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
