"""A Celery application for workflows that do not finish."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from celery import group
from celery.exceptions import Ignore, Reject

from tests.support.results_app import app


@app.task(bind=True, name="shop.part", max_retries=1)
def part(self: Any, *args: Any, how: str = "", gate: str = "") -> int:
    """gate: a file for which it waits."""
    while gate and not Path(gate).exists():
        time.sleep(0.02)
    if how in ("retry", "later") and not self.request.retries:
        countdown = 0 if how == "retry" else 3600
        raise self.retry(exc=TimeoutError("the bank is slow"), countdown=countdown)
    if how in ("fail", "retry"):
        raise KeyError("currency")
    if how == "ignore":
        raise Ignore
    if how == "reject":
        raise Reject
    return 1


@app.task(name="shop.total")
def total(values: list[int]) -> int:
    return len(values)


@app.task(name="shop.order")
def order(id: str, depth: int) -> None:
    """Sends the next one, and at last two tasks of which one waits in the queue with this id."""
    if depth:
        order.apply_async((id, depth - 1), task_id=f"{id}-{depth - 1}")
    else:
        last = part.si(how="retry").set(task_id=f"{id}-last")
        group(last, part.si().set(queue=id)).apply_async()
