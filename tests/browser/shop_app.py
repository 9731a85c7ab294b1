"""The Celery application for the browser tests: a shop whose payment task can fail."""

import os
import time
from pathlib import Path

from celery import Celery

from tests.support.celery_app import URL

app = Celery("shop", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(broker_connection_retry_on_startup=True, worker_prefetch_multiplier=1)
app.conf.broker_transport_options = {"unknown_task_wait": 3600}

ODD = "<img src=x onerror=\"document.title='run'\"> \u202e\U0001f355 50% #1?&=+/" + "w" * 120


@app.task(name="shop.orders.pay", shared=False)  # type: ignore[untyped-decorator]
def pay(order: int, currency: str = "") -> str:
    """Fail if `currency` is empty, unless the file named by `SHOP_FIXED` exists."""
    time.sleep(0.004)
    fixed = os.environ.get("SHOP_FIXED", "")
    if not currency and not os.path.exists(fixed):
        raise KeyError("currency")
    return f"paid {order}"


@app.task(name="shop.orders.pack")  # type: ignore[untyped-decorator]
def pack(order: int, address: str = "") -> None:
    if not address:
        raise LookupError(f"order {order} has no address")


@app.task(name="shop.mail.confirm")  # type: ignore[untyped-decorator]
def confirm(*_: object) -> None:
    pass


@app.task(name="shop.report")  # type: ignore[untyped-decorator]
def report(seconds: float) -> None:
    time.sleep(seconds)


@app.task(name="shop.export")  # type: ignore[untyped-decorator]
def export(path: str) -> None:
    """Create the file, then block until the worker is killed."""
    Path(path).touch()
    time.sleep(600)


@app.task(name=ODD)  # type: ignore[untyped-decorator]
def odd(text: str) -> None:
    raise ValueError(text)
