"""Included in a worker, which then crashes around the count of a chord's part if a test asks."""

from celery.backends.base import Backend

from tests.kombu_transport.interruptions.app import app, charge, crash_at

app.task(name="early charge", shared=False)(charge.run)
app.task(name="untrailed charge", shared=False, acks_late=True, trail=False)(charge.run)


def crashing_after(method, name):
    def call_and_crash(*args, **options):
        returned = method(*args, **options)
        crash_at("after")(name)
        return returned

    return call_and_crash


Backend.store_result = crashing_after(Backend.store_result, "store")
Backend.mark_as_done = crashing_after(Backend.mark_as_done, "count")
