"""The Celery application of the combined workload. Every run appends a line to one file."""

from __future__ import annotations

import os
import time
from functools import partial
from pathlib import Path

from celery import Celery

from kombu_transport import Hold, safe_defaults, unique
from tests.support.celery_app import URL, append

FOLDER, VERSION = "CHAOS_FOLDER", "CHAOS_VERSION"
QUEUES = MAIN, API = "main", "api"
RUNS = "runs"
TASK_S = 0.1


def database_url(folder: Path) -> str:
    return f"sqlite:///{folder}/shop.db?timeout=60"


def create_app(url: str, folder: Path, version: int) -> Celery:
    """Return the application. Each version adds one task, named `added` and the version."""
    app = Celery("combined", broker=url, backend=url, set_as_current=False)
    safe_defaults(app)
    app.conf.update(
        task_default_queue=MAIN,
        broker_connection_retry_on_startup=True,
        raftmq_beat={"in_workers": True, "catch_up": 3600},
        raftmq_outbox={"databases": [database_url(folder)]},
    )
    app.conf.broker_transport_options["unknown_task_wait"] = 3600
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

    return app


if FOLDER in os.environ:
    app = create_app(os.environ[URL], Path(os.environ[FOLDER]), int(os.environ[VERSION]))
