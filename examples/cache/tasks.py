"""Share a cache between the tasks of all workers.

    celery -A examples.cache.tasks worker --concurrency 4 --loglevel INFO
    python -m examples.cache.send

The first process that needs the price looks it up. The others then read it from the cache.
"""

import os
import time

from celery import Celery

from raftmq import app_cache

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

app = Celery("cache", broker=URL, backend=URL)

prices = app_cache(app, "example orders")


@prices.memoize(ttl=300.0)
def price(article: str) -> int:
    """Simulate a slow price lookup."""
    print(f"looking up {article}")
    time.sleep(0.5)
    return len(article)


@app.task
def order(article: str, count: int) -> str:
    return f"{count} {article} for {count * price(article)}"
