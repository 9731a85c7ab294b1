"""Celery application of the conformance matrix, shared by its workers and its caller.

The settings are read as JSON from an environment variable. Tasks append one word per event to a
journal file, so that the caller can count runs and callbacks without a result backend.
"""

import asyncio
import json
import os
import signal
import time
from datetime import UTC, datetime
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Ignore, Reject
from celery.worker import state as worker_state

from raftmq import resumable

VARIABLE = "LIFECYCLE_SETTINGS"
SETTINGS = json.loads(os.environ[VARIABLE])
VALUE = 21

if database := SETTINGS.pop("database", None):
    import django

    INSTALLED_APPS, DATABASES, USE_TZ = ["django_celery_results"], {"default": database}, True
    os.environ["DJANGO_SETTINGS_MODULE"] = __name__  # enables Celery's Django support
    django.setup()

app = Celery("lifecycle", include=["tests.kombu_transport.lifecycle.app"])
app.conf.update(
    broker_transport_options={"session_grace": 2, "unknown_task_wait": 0},
    worker_lost_wait=0.5,
    worker_proc_alive_timeout=60,
    **SETTINGS,
)


def note(journal: str, event: str) -> None:
    with open(journal, "a") as file:
        file.write(f"{event}\n")


def events_in(journal: str) -> list[str]:
    return Path(journal).read_text().split()


def act(self, journal: str, outcome: str) -> int:
    """Produce `outcome` on the first run, and succeed on any later run."""
    note(journal, "run")
    if events_in(journal).count("run") > 1:
        return VALUE
    match outcome:
        case "exception":
            raise KeyError("currency")
        case "base_exception":
            raise asyncio.CancelledError
        case "retry":
            raise self.retry(countdown=0)
        case "ignore":
            raise Ignore
        case "reject":
            raise Reject("invalid order", requeue=False)
        case "replace":
            queue = self.request.delivery_info["routing_key"]
            raise self.replace(self.si(journal, outcome).set(queue=queue))
        case "process_killed":
            os.kill(os.getpid(), signal.SIGKILL)
        case "success" | "merged" | "unique":
            pass
        case _:
            while "continue" not in events_in(journal):
                time.sleep(0.05)
    return VALUE


TASKS = {
    "early": app.task(act, bind=True, name="early"),
    "late": app.task(act, bind=True, name="late", acks_late=True, reject_on_worker_lost=True),
}


@resumable(app.task, bind=True, name="resumable")
def resume(self, journal: str, outcome: str) -> int:
    """Return the checkpoint of the first run."""
    stored = self.progress
    act(self, journal, outcome)
    if events_in(journal).count("run") == 1:
        self.checkpoint(VALUE)
    return stored


@app.task(name="step")
def step(value: object, journal: str, event: str) -> object:
    note(journal, event)
    return value


@app.task(name="errback")
def errback(request, error, traceback, journal: str) -> None:
    note(journal, "errback")


@signals.task_received.connect
def intervene_while_prefetched(request, **_: object) -> None:
    """Expire or revoke a task after it is prefetched and before it starts, without a race."""
    if request.args[-1:] == ["expired_prefetched"]:
        time.sleep(max(0, (request.expires - datetime.now(UTC)).total_seconds()) + 0.01)
    elif request.args[-1:] == ["revoked_prefetched"]:
        app.control.revoke(request.id)
        worker_state.revoked.add(request.id)  # as the control message would, but without a race
