"""A Celery application with default settings, whose tasks spread their argument everywhere."""

import os
import time
from functools import partial

from celery import Celery

from raftmq import app_cache, singleton, unique
from tests.support.celery_app import URL

# Without digits, because failure causes mask those.
ARGUMENT, ERROR, TENANT = "plantedargument", "plantederror", "plantedtenant"


def create_app(url: str | None) -> Celery:
    app = Celery("secrets", broker=url, backend=url, set_as_current=False)

    @app_cache(app, "prices").memoize(ttl=3600.0, name="quote")
    def quote(card):
        return card

    @app_cache(app, "prices").memoize(ttl=3600.0, name="slow_quote")
    def slow_quote(card):
        time.sleep(3600)

    @app.task(name="succeed", shared=False)
    def succeed(card):
        return quote(card)

    @app.task(name="decline", shared=False)
    def fail(card):
        raise ValueError(f"card {ERROR} was declined")

    @app.task(name="postpone", bind=True, shared=False)
    def postpone(self, card):
        raise self.retry(exc=ValueError(ERROR), countdown=3600)

    @singleton(partial(app.task, name="block"), bind=True, shared=False)
    def block(self, card):
        self.update_state(state="PROGRESS", meta={"card": card})
        slow_quote(card)

    @unique(partial(app.task, name="merge"), shared=False)
    def merge(card):
        pass

    return app


app = create_app(os.environ.get(URL))
