"""A sample Celery app in which a payment fails while its order has a marker file.

Tasks record their work in a tally file, which tests compare with what the cluster reports.
"""

import os
import time
from pathlib import Path

from celery.exceptions import TaskRevokedError

from tests.support.results_app import app

FOLDER = "SHOP_FOLDER"


def _file(name: str) -> Path:
    return Path(os.environ[FOLDER], name)


def _tally(*words: object) -> None:
    with _file("tally").open("a") as tally:
        tally.write(" ".join(map(str, words)) + "\n")


@app.task(name="shop.orders.pay", shared=False)
def pay(order: int, note: str = "") -> int:
    if _file(f"broken-{order}").exists():
        raise KeyError("currency")
    _tally("paid", order)
    return order


@app.task(name="shop.orders.ship")
def ship(order: object) -> object:
    _tally("shipped", order)
    return order


@app.task(name="shop.bank.ask", bind=True, max_retries=1)
def ask(self, order: int) -> None:
    raise self.retry(exc=TimeoutError(f"no answer for order {order}\x1b[2J"), countdown=0)


@app.task(name="shop.reports.make")
def make(seconds: float) -> None:
    time.sleep(seconds)


@app.task(name="shop.stock.scan", bind=True)
def scan(self) -> None:
    while not self.is_cancelled():
        time.sleep(0.05)
    raise TaskRevokedError
