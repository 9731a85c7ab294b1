"""Celery application for the timeline tests, with workflows that stall or fail."""

import time
from pathlib import Path
from typing import Any

from celery import group
from celery.exceptions import Ignore, Reject

from tests.support.results_app import app


@app.task(bind=True, name="shop.part", max_retries=1)
def part(self: Any, *args: Any, how: str = "", gate: str = "", fixed: str = "", **_: Any) -> int:
    """Wait for the file `gate`, if given, and then finish as `how` specifies.

    With `fixed`, fail unless that file exists.
    """
    while gate and not Path(gate).exists():
        time.sleep(0.02)
    if how in ("retry", "later") and not self.request.retries:
        countdown = 0 if how == "retry" else 3600
        raise self.retry(exc=TimeoutError("the bank is slow"), countdown=countdown)
    if how in ("fail", "retry") or (fixed and not Path(fixed).exists()):
        raise KeyError("currency")
    if how == "store":
        self.update_state(state="FAILURE", meta=KeyError("currency"))
    if how in ("ignore", "store"):
        raise Ignore
    if how == "end":
        self.request.chain = None
    if how == "reject":
        raise Reject
    return 1


@app.task(name="shop.send")
def send(workflow: dict[str, Any]) -> None:
    app.signature(workflow).apply_async()


@app.task(name="shop.private", keep_arguments=False)
def private(name: str) -> None:
    """A task whose arguments are not kept."""


@app.task(bind=True, name="shop.replace")
def replace(self: Any, replacement: dict[str, Any]) -> Any:
    return self.replace(app.signature(replacement))


@app.task(name="shop.total")
def total(values: list[int]) -> int:
    return len(values)


@app.task(name="shop.order")
def order(id: str, depth: int) -> None:
    """Send itself recursively `depth` times, and then send a group of two tasks.

    One task of the group goes to the queue named `id`, which has no consumer.
    """
    if depth:
        order.apply_async((id, depth - 1), task_id=f"{id}-{depth - 1}")
    else:
        last = part.si(how="retry").set(task_id=f"{id}-last")
        group(last, part.si().set(queue=id)).apply_async()


@app.task(name="shop.nightly")
def nightly(*canvases: dict[str, Any]) -> None:
    """Send workflows without waiting for them."""
    for canvas in canvases:
        app.signature(canvas).apply_async()


@app.task(name="shop.refund")
def refund(task_id: str) -> None:
    """An errback that Celery sends as a task, because it takes one argument."""


@app.task(name="shop.alert")
def alert(request: Any, error: Any, traceback: Any) -> None:
    """An errback that Celery calls within the failed task's process."""


for name in ("prepare", "fetch", "parse", "merge", "report", "notify"):
    app.task(bind=True, name=f"shop.{name}", max_retries=1)(part.run.__func__)
