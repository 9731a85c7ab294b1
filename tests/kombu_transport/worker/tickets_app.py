"""A ticket shop whose tasks declare "sold out" in `throws`."""

import json
import os
import threading

from celery import Celery

from kombu_transport import safe_defaults, unique
from tests.support.celery_app import CONFIGURATION, URL


class Refusal(Exception):
    pass


class SoldOut(Refusal):
    pass


class SeatTaken(Refusal):
    """Cannot be pickled, so Celery replaces it on its way from a pool process."""

    def __init__(self, row, seat):
        super().__init__(f"{row}{seat}")
        self.lock = threading.Lock()


def build_app(url):
    app = Celery("tickets", broker=url, backend=url, set_as_current=False)
    safe_defaults(app, keep_failed=True)
    app.conf.update(json.loads(os.environ.get(CONFIGURATION, "{}")))

    def reserve(how):
        errors = {"sold out": SoldOut("no seats"), "taken": SeatTaken("A", 1), "bug": KeyError(1)}
        if how in errors:
            raise errors[how]
        return how

    def register(name, **options):
        return app.task(name=name, shared=False, lazy=False, **options)(reserve)

    register("reserve", throws=(Refusal,))
    register("pick", throws=(SeatTaken,))
    register("undeclared")
    register("insist", throws=(SoldOut,), autoretry_for=(SoldOut,), default_retry_delay=0)
    app.tasks["once"] = unique(app.task, throws=(SoldOut,), shared=False, lazy=False)(reserve)
    register("confirm")
    return app


app = build_app(os.environ.get(URL))
