"""The Celery application of the combined workload. Every run appends a line to one file."""

import asyncio
import os
import time
import uuid
from functools import partial
from pathlib import Path

from celery import Celery
from celery.signals import task_postrun

from kombu_transport import Hold, resumable, safe_defaults, unique
from kombu_transport.worker.deploys.checkpoints import Interrupted, StopCause
from raftmq import async_task
from raftmq.aio import run_sync
from tests.chaos.combined.resumptions import ITEMS
from tests.support.celery_app import URL, append

FOLDER, VERSION, ACKS = "CHAOS_FOLDER", "CHAOS_VERSION", "CHAOS_ACKS"
QUEUES = MAIN, API, ASYNC = "main", "api", "async"
RUNS, STEPS = "runs", "steps"
TASK_S, STEP_S = 0.1, 0.2
HANDED_OVER = "handed-over"
HANDOVER_S = 2.0
"""A stopping worker that took longer for its last step may have given up on the checkpoint."""


def database_url(folder: Path) -> str:
    return f"sqlite:///{folder}/shop.db?timeout=60"


def create_app(url: str, folder: Path, version: int, acks: str) -> Celery:
    """Return the application. Each version adds one task, named `added` and the version."""
    app = Celery("combined", broker=url, backend=url, set_as_current=False)
    if acks == "safe":
        safe_defaults(app)
    elif acks == "late":
        app.conf.task_acks_late = True
    app.conf.update(
        task_default_queue=MAIN,
        raftmq_beat={"in_workers": True, "catch_up": 3600},
        raftmq_outbox={"databases": [database_url(folder)]},
    )
    options = {"bind": True, "shared": False}

    def work(self, label):
        redelivered = bool(self.request.delivery_info["redelivered"])
        append(str(folder / RUNS), self.name, label, self.request.id, redelivered, time.time())
        time.sleep(TASK_S)
        return label

    for name in ("plain", "ordered", "errback", *(f"added{n}" for n in range(version + 1))):
        app.task(work, name=name, **options)
    app.task(work, name="early", acks_late=False, **options)
    app.task(work, name="limited", queue=API, **options)

    @unique(partial(app.task, name="render"), key="page", **options)
    def render(self, label, page):
        return work(self, label)

    @app.task(name="retrying", **options)
    def retrying(self, label):
        if not self.request.retries:
            raise self.retry(countdown=1)
        return work(self, label)

    @app.task(name="fetch", queue=ASYNC, **options)
    @async_task
    async def fetch(self, label):
        await asyncio.sleep(TASK_S)
        if label % 2 and not self.request.retries:
            raise await run_sync(self.retry, countdown=1)
        await run_sync(self.update_state, state="PROGRESS")
        return await asyncio.to_thread(work, self, label)

    @app.task(name="held", **options)
    def held(self, label, until):
        if time.time() < until:
            raise Hold(0.5)
        return work(self, label)

    @app.task(name="failing", **options)
    def failing(self, label):
        raise LookupError(work(self, label))

    @app.task(name="body", **options)
    def body(self, parts, label):
        work(self, label)
        return parts

    @app.task(name="periodic", **options)
    def periodic(self):
        work(self, self.request.beat_due)

    _add_export(app, folder, work)
    return app


def _add_export(app: Celery, folder: Path, work) -> None:
    """Add a resumable task. Each run records where it starts, its items, and a handover."""

    def record(request, what):
        request.recorded_s = time.monotonic()
        append(str(folder / STEPS), request.id, request.attempt, os.getpgrp(), what)

    @resumable(app.task, name="export", bind=True, shared=False)
    def export(self, label):
        self.request.attempt, done = uuid.uuid4(), self.progress or []
        record(self.request, len(done))
        work(self, label)
        for item in range(len(done), ITEMS):
            record(self.request, item)
            time.sleep(STEP_S)
            self.checkpoint(done := [*done, label + item])
        return done

    def record_handover(task, retval, **_):
        if (
            isinstance(retval, Interrupted)
            and retval.args[0] in (StopCause.SHUTDOWN, StopCause.PAUSED)
            and time.monotonic() - task.request.recorded_s < HANDOVER_S
        ):
            record(task.request, HANDED_OVER)

    task_postrun.connect(record_handover, sender=app.tasks["export"], weak=False)


if FOLDER in os.environ:
    app = create_app(
        os.environ[URL], Path(os.environ[FOLDER]), int(os.environ[VERSION]), os.environ[ACKS]
    )
