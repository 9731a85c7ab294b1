"""An application that stays on the latest release. It must keep the syntax of Python 3.12.

Run as a program, it sends its tasks and prints their results as JSON.
"""

import json
import os
import sys

import celery

import raftmq

TIMEOUT_S = 60

app = celery.Celery("shop", broker=os.environ["SHOP_URL"], backend=os.environ["SHOP_URL"])


@app.task(name="versions")
def versions():
    python = ".".join(map(str, sys.version_info[:2]))
    return {"python": python, "celery": celery.__version__, "raftmq": raftmq.__version__}


@app.task(name="square")
def square(number):
    return number * number


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="decline", autoretry_for=(ValueError,), max_retries=1, default_retry_delay=0)
def decline():
    raise ValueError("no card")


if __name__ == "__main__":
    results = {
        "producer": versions(),
        "worker": versions.delay().get(TIMEOUT_S),
        "chain": (square.s(3) | square.s()).apply_async(countdown=0.5).get(TIMEOUT_S),
        "chord": celery.chord(map(square.s, range(10)), total.s()).delay().get(TIMEOUT_S),
        "failure": repr(decline.delay().get(TIMEOUT_S, propagate=False)),
    }
    print(json.dumps(results))
