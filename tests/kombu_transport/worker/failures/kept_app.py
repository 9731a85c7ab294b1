"""Celery application with stock settings whose tasks get lost, for `test_kept_tasks`."""

import json
import os
import signal
import sys
import time
from pathlib import Path

from billiard.exceptions import WorkerLostError
from celery import Celery, signals

from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("kept", broker=os.environ.get(URL))
app.conf.result_backend = os.environ.get(URL)
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


@app.task(name="run")
def run(path, how, times=1, padding=""):
    """Append the process ID, end as `how` says in the first `times` runs, and succeed later."""
    append(path, os.getpid())
    if len(Path(path).read_text().split()) <= times:
        ENDS[how](path)
    return len(padding)


def fail(error):
    raise error


def wait(path):
    while not Path(f"{path}.gate").exists():
        time.sleep(0.05)


def kill_self(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)


def kill_greenlet(_):
    import greenlet

    raise greenlet.GreenletExit


ENDS = {
    "kill": kill_self,
    "kill_after": lambda _: signals.task_postrun.connect(kill_self),
    "exit": lambda _: sys.exit(3),
    "greenlet": kill_greenlet,
    "fail": lambda _: fail(ValueError("failed")),
    "memory": lambda _: fail(MemoryError()),
    "wait": wait,
    "wait_and_kill": lambda path: (wait(path), kill_self()),
    "lost_subtask": lambda _: fail(WorkerLostError("a subtask's error")),
}


@app.task(name="retry_and_kill", bind=True)
def retry_and_kill(self, path, queue, *_):
    """Send a retry that is killed while the message of the first try is still in flight."""
    append(path, os.getpid())
    if self.request.retries:
        kill_self()
    raise self.retry(countdown=0, queue=queue)


@app.task(name="retry_and_replace", bind=True)
def retry_and_replace(self, path, *_):
    if self.request.retries:
        raise self.replace(run.si(path, "", 0))
    raise self.retry(countdown=0)


@signals.task_postrun.connect
def wait_after_retry(task, args, state, **_):
    if task.name.startswith("retry_and_") and state == "RETRY":
        wait(args[0])
        if args[1] == "kill":
            kill_self()


@signals.task_received.connect
def acknowledge_if_asked(request, **_):
    if request.args[1:2] == ["acknowledged"]:
        request.acknowledge()


for name, options in {
    "late": {"acks_late": True},
    "late_once": {"acks_late": True, "reject_on_worker_lost": False},
    "late_always": {"acks_late": True, "reject_on_worker_lost": True},
    "retried": {"retry_on_worker_lost": True, "max_retries": 2, "default_retry_delay": 0},
    "limited": {"time_limit": 1},
    "expected": {"throws": (ValueError,)},
    "private": {"keep_arguments": False},
}.items():
    app.task(run.run, name=name, **options)
