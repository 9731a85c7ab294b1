"""Tasks for the chaos run. Each writes a line when it starts and when it finishes.

Apart from shorter grace periods, the application has Celery's and RaftMQ's default settings.
"""

import os
import time

from celery import Celery

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from tests.support.celery_app import URL, append

BACKEND, GRACE = "CHAOS_BACKEND", "CHAOS_GRACE"
QUEUE = "celery"
SESSION_GRACE_S = 5.0
EARLY, LATE, REJECTING = "early", "late", "rejecting"
KINDS = {
    EARLY: {},
    LATE: {"acks_late": True},
    REJECTING: {"acks_late": True, "reject_on_worker_lost": True},
}


def create_app(url: str, backend: str, grace_s: float) -> Celery:
    """`backend` is a URL, "raftmq" for that of the broker, or "none"."""
    backend_url = {"raftmq": url, "none": None}.get(backend, backend)
    app = Celery("chaos", broker=url, backend=backend_url, set_as_current=False)
    graces = {"session_grace": min(SESSION_GRACE_S, grace_s / 2), "silence_grace": grace_s}
    app.conf.broker_transport_options = graces
    if backend == "raftmq":
        app.conf.result_backend_transport_options = graces
    for kind, options in KINDS.items():
        app.task(work, name=kind, shared=False, **options)
    app.task(total, name="total", shared=False, **KINDS[REJECTING])
    return app


def work(path: str, number: int, seconds: float) -> int:
    append(path, number, "begins", time.time(), os.getpid())
    time.sleep(seconds)
    append(path, number, "ends", time.time(), os.getpid())
    return number


def total(numbers: list[int]) -> int:
    return sum(numbers)


if GRACE in os.environ:
    app = create_app(os.environ[URL], os.environ[BACKEND], float(os.environ[GRACE]))
