"""An application that replaces Celery's tracer with one that awaits what a task returns."""

import asyncio
import inspect
from functools import partial

from celery.worker.consumer import consumer

from kombu_transport import singleton
from tests.support.celery_app import app

build_celery_tracer = consumer.build_tracer


def build_tracer(*args, **options):
    trace = build_celery_tracer(*args, **options)
    cell = trace.__closure__[trace.__code__.co_freevars.index("fun")]
    function = cell.cell_contents

    def call_and_await(*args, **kwargs):
        value = function(*args, **kwargs)
        return asyncio.run(value) if inspect.iscoroutine(value) else value

    cell.cell_contents = call_and_await
    return lambda *args, **kwargs: trace(*args, **kwargs)


consumer.build_tracer = build_tracer


@app.task(name="double")
def double(number):
    return 2 * number


@singleton(partial(app.task, name="token"), bind=True)
async def token(self):
    await asyncio.sleep(0)
    return self.check_lock()
