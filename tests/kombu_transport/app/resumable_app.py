"""A resumable task that records each item, and that tests can make wait, fail or crash."""

import itertools
import json
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

from celery import Celery, Task
from celery.exceptions import Ignore

from kombu_transport.worker.bootsteps.keep_failed import KeepFailedTasks
from raftmq import Hold, publish_together, resumable, singleton
from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("resumable", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.steps["consumer"].add(KeepFailedTasks)
app.conf.update(worker_lost_wait=0.1, **json.loads(os.environ.get(CONFIGURATION, "{}")))


def queue_of(task):
    return task.request.delivery_info["routing_key"]


def act(task, path, item):
    """Perform the action that a test has planned for an item. Most actions happen only once."""
    plan = Path(f"{path}.{item}")
    action = plan.read_text() if plan.exists() else ""
    if action == "wait":
        plan.write_text("waiting")  # a second run passes
        while plan.exists():
            time.sleep(0.01)
    elif action not in ("", "waiting", "poison"):
        plan.unlink()
    if action in ("crash", "poison"):
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "retry":
        raise task.retry(kwargs={"seconds": 0.0}, headers={"own": 1}, countdown=0)
    if action == "start over":
        raise task.retry(start_over=True, countdown=0)
    if action == "other arguments":
        raise task.retry(args=(path, 3), countdown=0)
    if action == "replace":
        raise task.replace(task.s(path, 3).set(headers=task.request.headers, queue=queue_of(task)))
    if action == "resend":
        task.signature_from_request(args=(path, 3)).delay()
        raise Ignore
    if action == "hold":
        raise Hold(0.01)
    if action in ("fail", "autoretry"):
        raise KeyError(item) if action == "fail" else TimeoutError


@resumable(app.task, bind=True, name="export", autoretry_for=(TimeoutError,), default_retry_delay=0)
def export(self, path, count, seconds=0.0):
    return process(self, path, count, seconds)


def process(self, path, count, seconds=0.0):
    for item in range(self.progress or 0, count):
        append(path, item)
        act(self, path, item)
        time.sleep(seconds)
        self.checkpoint(item + 1, done=item + 1, total=count)
    return count


@resumable(
    partial(singleton, partial(app.task, name="alone")),
    bind=True,
    key=lambda *_: "k",
    ttl=2,
    countdown=0.1,
)
def alone(self, path, count):
    try:
        result = process(self, path, count)
    finally:
        if not isinstance(sys.exc_info()[1], Hold):
            append(f"{path}.result", result)  # fails after an interruption


class Careful(Task):
    def __call__(self, *args, **kwargs):
        try:
            return super().__call__(*args, **kwargs)
        except BaseException as error:  # noqa: BLE001  as careless applications do
            self.retry(exc=error, countdown=0, throw=False)
            return "swallowed"


@resumable(app.task, bind=True, name="load", base=Careful)
def load(self, path, count):
    """Insert each item in a transaction, and checkpoint before the commit."""
    import sqlalchemy as sql  # a task can import it only when it runs

    engine = sql.create_engine(f"sqlite:///{path}.db", poolclass=sql.NullPool)
    for item in range(self.progress or 0, count):
        with engine.begin() as connection:
            connection.exec_driver_sql("create table if not exists items (item)")
            connection.exec_driver_sql("insert into items values (?)", (item,))
            append(path, item)
            act(self, path, item)
            self.checkpoint(item + 1)
    with engine.connect() as connection:
        return connection.exec_driver_sql("select item from items").scalars().all()


@resumable(app.task, bind=True, name="uncommitted")
def uncommitted(self, path, *_):
    import sqlalchemy as sql

    with sql.create_engine("sqlite://").begin():
        for item in itertools.count():
            self.checkpoint(item)
            time.sleep(0.01)


@resumable(app.task, bind=True, name="until_resumed")
def until_resumed(self, path, count):
    """Advance until an interruption, and finish in the next run."""
    if self.progress is None:
        append(path, 0)
        for step in itertools.count(1):
            time.sleep(0.02)
            self.checkpoint(step)


@resumable(app.task, bind=True, name="circle")
def circle(self, path, count):
    """Repeat the same `count` positions forever."""
    for step in itertools.cycle(range(count)):
        time.sleep(0.02)
        self.checkpoint(step)


@resumable(app.task, bind=True, name="stay")
def stay(self, path, value):
    append(path, 0)
    self.checkpoint(value)
    act(self, path, 0)


@resumable(app.task, bind=True, name="send_to_full_queue")
def send_to_full_queue(self, queue):
    with publish_together():
        total.apply_async(([],), queue=queue, retry=False)
        self.checkpoint(1)


@app.task(name="total")
def total(parts):
    return sum(parts)
