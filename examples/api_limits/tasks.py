"""Keep all workers within a third-party API's per-account rate limit.

    raftmq policy set bank '^bank$' rate-per-key=5/s rate-margin=10s
    celery -A examples.api_limits.tasks worker --concurrency 4 --loglevel INFO
    python -m examples.api_limits.send

The mock bank allows five calls per second for each account, and temporarily locks one account.
"""

import os
from urllib.error import HTTPError
from urllib.request import urlopen

from celery import Celery

from raftmq import Hold

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)


def by_account(name, args, kwargs, options, task=None, **more):
    return {"queue": "bank", "headers": {"x-key": kwargs["account"]}}


app = Celery("api_limits", broker=URL, backend=URL)
app.conf.task_default_queue = "bank"
app.conf.task_routes = [by_account]


@app.task
def pay(bank: str, account: str) -> None:
    try:
        urlopen(f"{bank}/{account}", timeout=10).close()
    except HTTPError as error:
        if error.code == 429:
            raise Hold(error.headers["Retry-After"]) from error  # other accounts are unaffected
        raise
