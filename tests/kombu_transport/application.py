"""More tasks of the tests' application: what they see of their delivery, and tasks that retry."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from tests.support.celery_app import app, append, delivery_info

__all__ = ["app", "hold", "note", "retry_later"]


@app.task(bind=True)  # type: ignore[untyped-decorator]
def note(self: Any, path: str, number: int) -> None:
    """A line: number, Unix time, fencing token, whether redelivered."""
    _note(self, path, number)


@app.task(bind=True)  # type: ignore[untyped-decorator]
def hold(self: Any, path: str, number: int, gate: str) -> None:
    """A line as `note` at the start; then it waits for the file `gate`; a line "done" at the end.

    A redelivery does the same.
    """
    _note(self, path, number)
    while not Path(gate).exists():
        time.sleep(0.05)
    append(path, number, "done")


@app.task(bind=True, max_retries=1)  # type: ignore[untyped-decorator]
def retry_later(self: Any, path: str, number: int, countdown: float) -> None:
    """A line as `note` in each of two attempts."""
    _note(self, path, number)
    if self.request.retries == 0:
        raise self.retry(countdown=countdown)


def _note(task: Any, path: str, number: int) -> None:
    request = task.request
    redelivered = bool(delivery_info(task).get("redelivered"))
    assert sorted(request.delivery_info) == ["exchange", "priority", "redelivered", "routing_key"]
    append(path, number, time.time(), request.get("fencing_token"), redelivered)
