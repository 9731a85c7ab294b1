"""The Celery application of the benchmark. Its worker takes the broker URL from `BENCH_URL`."""

import os

from celery import Celery

from raftmq import safe_defaults

NAME = "shop"
ECHO = "shop.tasks.echo"


def create_app(url: str) -> Celery:
    """Return an application that uses RaftMQ as its broker and result backend."""
    created = Celery(NAME, broker=url, backend=url, set_as_current=False)
    safe_defaults(created)

    @created.task(name=ECHO, shared=False)
    def echo(value: int) -> int:
        return value

    return created


app = create_app(os.environ["BENCH_URL"]) if "BENCH_URL" in os.environ else None
