"""Tasks that exercise every retry mechanism of Celery and RaftMQ."""

import os
import signal
from typing import Any

from tests.support.results_app import app


@app.task(  # type: ignore[untyped-decorator]
    bind=True,
    name="pay",
    max_retries=1,
    default_retry_delay=0,
    autoretry_for=(OSError,),
    keep_arguments=True,  # so that only `argsrepr` hides anything
)
def pay(self: Any, how: str, card: object = None, **more: object) -> object:
    is_first = not self.request.retries
    if how == "autoretry" and is_first:
        raise OSError("the bank is busy")
    if how == "exhaust" or (how == "retry" and is_first):
        raise self.retry()
    if how == "move" and is_first:
        raise self.retry(args=(), kwargs={"how": "moved", "card": card})
    if how == "relabel" and is_first:
        raise self.retry(argsrepr="second")
    if how == "fail":
        raise ValueError("declined")
    if how == "raise":
        raise ValueError(card)
    return card if how == "echo" else None


@app.task(bind=True, name="crash", retry_on_worker_lost=True, default_retry_delay=0)  # type: ignore[untyped-decorator]
def crash(self: Any, card: str) -> None:
    if not self.request.retries:
        os.kill(os.getpid(), signal.SIGKILL)
