"""An application with stock settings whose tasks die just as they end, for `test_ended_runs`."""

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery, current_task, group, signals

from tests.support.celery_app import CONFIGURATION, URL, append

app = Celery("ended", broker=os.environ.get(URL))
app.conf.update(result_backend=os.environ.get(URL), worker_lost_wait=0.1)
app.conf.broker_transport_options = {"session_grace": 1}
app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))


def die(victim):
    if victim == "worker":
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@signals.after_task_publish.connect
def die_after_publish(**_):
    if victim := current_task and current_task.request.get("victim"):
        die(victim)


@signals.task_success.connect
def die_after_success(sender, **_):
    if victim := sender.request.get("victim"):
        die(victim)


@signals.task_prerun.connect
def doom_collector_of_marked_group(task, args, **_):
    if task.name == "celery.accumulate" and args[0] == ["doomed", "b"]:
        task.request.victim = "process"


@signals.worker_ready.connect
def check_pool_often(sender, **_):
    sender.hub.call_repeatedly(0.1, sender.pool.maintain_pool)


@app.task(name="part")
def part(path, name):
    append(path, name)
    return name


class SentInDoubt(app.Task):
    """Its sender gets an error although the message is queued."""

    def apply_async(self, *args, **options):
        super().apply_async(*args, **options)
        raise TimeoutError


in_doubt = app.task(name="in_doubt", base=SentInDoubt)(part.run)


@app.task(name="fail")
def fail(path):
    raise ValueError(path)


@app.task(name="fail_halfway", bind=True)
def fail_halfway(self):
    """Dies when its failure is stored, but has not been passed on to its chain."""
    self.backend.store_result(self.request.id, ValueError(), "FAILURE", request=self.request)
    die("worker")


@app.task(name="end", bind=True)
def end(self, path, how, victim):
    """The first run dies when it has sent one task or stored its success."""
    append(path, f"run{self.request.retries}")
    self.request.victim = not self.request.retries and victim
    while how.startswith("wait") and not Path(f"{path}.gate").exists():
        time.sleep(0.05)
    if how == "replace and fail":
        self.request.victim = None
        with suppress(TimeoutError):
            self.replace(in_doubt.s(path, "a"))
        while not Path(f"{path}.gate").exists():
            time.sleep(0.05)
        die(victim)
    if how == "replace with doomed group":
        return self.replace(group(part.s(path, "doomed"), part.s(path, "b")))
    if how.endswith("replace"):
        return self.replace(group(part.s(path, "a"), part.s(path, "b")))
    if how == "retry and chain" and self.request.retries:
        return self.replace(fail_halfway.si() | part.si(path, "last"))
    if how == "retry and group":
        if not self.request.retries:
            raise self.retry(countdown=0)
        return self.replace(group(part.s(path, "a"), part.s(path, "b").set(countdown=8)))
    if "retry" in how and not self.request.retries:
        raise self.retry(countdown=600 if "later" in how else 2)
    if how.endswith("and die") and not self.request.retries:
        raise self.retry(countdown=0)
    if how.endswith("die") or (how.endswith("die once") and not self.request.parent_id):
        die(victim)
    return how


@app.task(name="die_after_late_retry", bind=True)
def die_after_late_retry(self, path):
    """The first run dies, and its retry dies between storing its success and repairing a chord."""
    if self.request.parent_id:
        append(path, "run0")
        while not Path(f"{path}.gate").exists():
            time.sleep(0.05)
        store = self.backend.store_result

        def store_and_die(task_id, *args, **options):
            store(task_id, *args, **options)
            self.backend.get_state(task_id)  # waits for the write
            die("process")

        self.backend.store_result = store_and_die
        return
    die("process")


@app.task(name="late_end", bind=True, acks_late=True)
def late_end(self, path):
    """Each run dies when it has sent one task."""
    append(path, "run")
    self.request.victim = "process"
    return self.replace(group(part.s(path, "a"), part.s(path, "b")))


@app.task(name="late_once", bind=True, acks_late=True)
def late_once(self, path):
    """The first run dies when it has sent its replacement, and the second before that."""
    if self.request.delivery_info["redelivered"]:
        die("process")
    self.request.victim = "process"
    return self.replace(part.s(path, "a").set(queue="other"))


@app.task(name="deadly_errback")
def deadly_errback(request, error, traceback, path):
    if not Path(f"{path}.died").exists():
        Path(f"{path}.died").touch()
        die("worker")
