"""Tasks that record their starts in a file, and wait for another file before they end."""

import os
import time
from pathlib import Path

from celery import Celery, chain, group
from celery.exceptions import Ignore, TaskRevokedError

import raftmq
from tests.support.celery_app import app as configured
from tests.support.celery_app import append

FOLDER = "RAFTMQ_TEST_FOLDER"

app = Celery("canceled")
app.conf.update(configured.conf.changes, task_ignore_result=False, task_acks_late=False)
app.conf.task_routes = {"blocking": {"queue": "async"}}  # a gevent worker would refuse to start


def note(*words):
    append(f"{os.environ[FOLDER]}/events", *words)


def wait_for(name):
    """Record the start, and wait until the test opens the gate of this name."""
    note(name)
    deadline = time.monotonic() + 60
    while not Path(os.environ[FOLDER], name).exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    note(f"{name}-canceled" if raftmq.is_cancelled() else f"{name}-ended")


@app.task(name="canceled.step", shared=False)
def step(name):
    note(name)
    return name


@app.task(name="canceled.errback", shared=False)
def errback(request, error, traceback, name):
    note(name)


@app.task(name="gated", bind=True, shared=False)
def gated(self, name, then=""):
    wait_for(name)
    if then == "raise":
        raise ValueError(name)
    if then == "ignore":
        raise Ignore
    if then == "stop" and raftmq.is_cancelled():
        raise TaskRevokedError
    if then == "drop":
        self.request.chain.clear()
    if then == "retry":
        raise self.retry(countdown=3600)
    if then == "replace":
        return self.replace(chain(step.si("replacement").set(countdown=3600), step.si("its-end")))
    return name


@app.task(name="deferring", bind=True, shared=False)
def deferring(self, then):
    """Postpone the work by an hour, unless the gate is open."""
    is_first = not Path(os.environ[FOLDER], "a").exists()
    note("a")
    later = step.si("later").set(countdown=3600, ignore_result=then == "ignored task")
    if is_first and then == "retry":
        raise self.retry(countdown=3600)
    if is_first:
        self.replace(later | step.si("its-end") if then == "chain" else later)


@app.task(name="fanning_out", bind=True, shared=False)
def fanning_out(self):
    self.replace(group(step.si("x"), step.si("x")) | gated.si("a") | step.si("b"))


@app.task(name="gated_late", acks_late=True, shared=False)
def gated_late(name):
    wait_for(name)


@app.task(name="prepared", before_start=lambda *_: wait_for("preparing"), shared=False)
def prepared(name):
    note(name)


@app.task(name="sending", shared=False)
def sending(name):
    note(step.apply_async((name,), queue="idle").id)


@app.task(name="failing", shared=False)
def failing(name):
    note(name)
    raise ValueError(name)


@raftmq.singleton(app.task, key=(), wait=60, name="lock", shared=False)
def locked(name):
    wait_for(name)


@raftmq.resumable(app.task, bind=True, shared=False)
def endless(self, name):
    note(name)
    for number in range(6000):
        self.checkpoint(number)
        time.sleep(0.01)


@app.task(name="blocking", shared=False)
@raftmq.async_task
async def blocking(name):
    wait_for(name)  # blocks the event loop
