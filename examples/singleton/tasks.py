"""Run one task at a time per customer, and protect its writes with a fencing token.

    celery -A examples.singleton.tasks worker --concurrency 4 --loglevel INFO
    python -m examples.singleton.send

Although four processes are running, bookings for the same customer never overlap, because a task
that finds the lock busy is republished with a short delay. Only one of the report tasks runs, and
the others are skipped.
"""

import os
import time

from celery import Celery

from raftmq import SingletonTask, singleton

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("singleton", broker=URL, backend=URL)


class Account:
    """A stand-in for a database that rejects writes with a stale fencing token."""

    highest = 0

    def write(self, token: int) -> None:
        assert token >= self.highest, "stale fencing token"
        self.highest = token


account = Account()


@singleton(app.task, key="customer", countdown=0.5, bind=True)
def book(self: SingletonTask, customer: str, amount: int) -> str:
    time.sleep(0.3)
    account.write(self.check_lock())  # raises LockLost if the lock was lost
    return f"{customer}: {amount} booked"


@singleton(app.task, key=(), on_running="skip")
def report() -> str:
    time.sleep(3)
    return "the report is ready"
