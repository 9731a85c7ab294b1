"""An application that selects its tenant with `raftmq_scope_context`."""

import os
import time
from contextlib import contextmanager
from contextvars import ContextVar

from celery import Celery

from tests.support.celery_app import URL, append

RECORDS = "RAFTMQ_TEST_RECORDS"
tenant = ContextVar("tenant", default=None)


@contextmanager
def use_tenant(scope):
    if scope == "deleted":
        raise LookupError(scope)
    token = tenant.set(scope)
    try:
        yield
    except ValueError:  # suppressing it must have no effect
        append(os.environ.get(RECORDS, os.devnull), f"rollback-{scope} {tenant.get()}")
    finally:
        tenant.reset(token)
    if scope == "sticky":
        raise OSError(scope)


def make_app(url, **settings):
    app = Celery("scoped", broker=url, set_as_current=RECORDS in os.environ)
    app.conf.update({"raftmq_scope": tenant.get, "raftmq_scope_context": use_tenant, **settings})

    @app.task(name="current", shared=False)
    def current():
        return tenant.get()

    @app.task(name="nested", shared=False)
    def nested():
        same, other = current.apply(), current.apply(headers={"raftmq_scope": "other"})
        return [same.result, other.result, tenant.get()]

    @app.task(name="fail", shared=False)
    def fail(seconds=0):
        time.sleep(seconds)
        raise ValueError

    @app.task(name="errback", shared=False)
    def errback(request, error, traceback, label):
        append(os.environ[RECORDS], f"{label} {tenant.get()}")

    return app


if RECORDS in os.environ:
    app = make_app(os.environ[URL], result_backend=os.environ[URL])
