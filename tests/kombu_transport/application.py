"""Additional test tasks that record their delivery details, block or retry."""

import time
from pathlib import Path
from typing import Any

from tests.support.celery_app import app, append, delivery_info

__all__ = ["app", "hold", "note", "retry_later"]


@app.task(bind=True)  # type: ignore[untyped-decorator]
def note(self: Any, path: str, number: int, seconds: float = 0) -> None:
    """Append a line (number, Unix time, fencing token, redelivered flag), then take `seconds`."""
    _note(self, path, number)
    if seconds:
        time.sleep(seconds)


@app.task(bind=True)  # type: ignore[untyped-decorator]
def hold(self: Any, path: str, number: int, gate: str) -> None:
    """Append a line like `note`, wait for the file `gate`, then append "done".

    A redelivered task behaves in the same way.
    """
    _note(self, path, number)
    while not Path(gate).exists():
        time.sleep(0.05)
    append(path, number, "done")


@app.task(bind=True, max_retries=1)  # type: ignore[untyped-decorator]
def retry_later(self: Any, path: str, number: int, countdown: float) -> None:
    """Retry once after `countdown` seconds, appending a line like `note` on each attempt."""
    _note(self, path, number)
    if self.request.retries == 0:
        raise self.retry(countdown=countdown)


def _note(task: Any, path: str, number: int) -> None:
    request = task.request
    redelivered = bool(delivery_info(task).get("redelivered"))
    assert sorted(request.delivery_info) == ["exchange", "priority", "redelivered", "routing_key"]
    append(path, number, time.time(), request.get("fencing_token"), redelivered)
