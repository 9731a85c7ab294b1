"""Tasks of the tests that share a cache: each writes down who ran it, and what it read."""

from __future__ import annotations

import os
import time
from typing import Any

from kombu_transport import app_cache
from tests.support.celery_app import app, append

LEASE_S = 60.0
"""A writer that has to wait for one shows."""

cache = app_cache(app, "tasks", lease=LEASE_S)


@app.task  # type: ignore[untyped-decorator]
def read(path: str, number: int, key: str) -> None:
    """A line: number, process, session, value, hits so far."""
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
    """A line of its own for who computes, and one with the result."""
    append(path, slow(path))
