"""Tasks that share a cache and record which process ran them and what they read."""

import os
import time
from typing import Any

from kombu_transport import app_cache
from tests.support.celery_app import app, append

LEASE_S = 60.0
"""Long enough that a write that waits for a lease to expire fails the test."""

cache = app_cache(app, "tasks", lease=LEASE_S)


@app.task  # type: ignore[untyped-decorator]
def read(path: str, number: int, key: str) -> None:
    """Read a cache key and append a line: number, pid, session, value, hit count."""
    value: Any = cache.get(key)
    hits = cache.stats().hits
    append(path, number, os.getpid(), cache.client.session, value, hits)


@cache.memoize()
def slow(path: str) -> int:
    append(path, "computes")
    time.sleep(0.5)
    return 7


@app.task  # type: ignore[untyped-decorator]
def compute(path: str) -> None:
    """Append the memoized result. The process that computes it also appends "computes"."""
    append(path, slow(path))
