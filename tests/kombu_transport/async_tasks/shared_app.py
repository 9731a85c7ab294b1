"""An async task that uses shared pools, and records its context. Only workers import this."""

import asyncio
import json
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

import asyncpg
import httpx
from celery import current_task, signals
from celery.utils.log import get_task_logger
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider

from raftmq import async_task
from raftmq.aio import resource, run_sync, send
from tests.support.celery_app import app

logger = get_task_logger(__name__)
tenant = ContextVar("tenant", default=None)
arrived, complete = Counter(), defaultdict(asyncio.Event)
requests = asyncio.Semaphore(app.conf.connections)


@contextmanager
def use_tenant(scope):
    token = tenant.set(scope)
    try:
        yield
    finally:
        tenant.reset(token)


app.conf.update(raftmq_scope=tenant.get, raftmq_scope_context=use_tenant)
trace.set_tracer_provider(TracerProvider())


@signals.task_prerun.connect
def start_span(task, task_id, **_):
    """Give each run a span, as opentelemetry-instrumentation-celery does."""
    task.request.span = ExitStack()
    parent = propagate.extract(task.request.headers)
    task.request.span.enter_context(
        trace.get_tracer("tests").start_as_current_span(task_id, parent)
    )


@signals.task_postrun.connect
def end_span(task, **_):
    task.request.span.close()


@resource
async def http():
    limits = httpx.Limits(keepalive_expiry=None)
    async with httpx.AsyncClient(limits=limits, timeout=None, trust_env=False) as client:
        yield client


@resource
async def database():
    size = app.conf.connections
    async with asyncpg.create_pool(app.conf.database, min_size=size, max_size=size) as pool:
        yield pool


async def await_all_others(barrier):
    arrived[barrier] += 1
    if arrived[barrier] == app.conf.slots:
        complete[barrier].set()
    await complete[barrier].wait()


def context():
    request, span = step.request, trace.get_current_span()
    return {
        "id": request.id,
        "current": current_task.request.id,
        "parent": request.parent_id,
        "root": request.root_id,
        "tenant": tenant.get(),
        "key": request.headers.get("x-key"),
        "trace": trace.format_trace_id(span.get_span_context().trace_id),
        "span": span.name,
    }


async def fetch(name):
    async with requests:  # httpx's own queue takes quadratic time
        response = await (await http()).get(app.conf.server)
    logger.info("child of %s", name)
    return int(response.text), context()


async def send_children(name):
    await asyncio.sleep(0)
    step.s(f"{name}-delayed").set(task_id=f"{name}-delayed").delay()
    await send(step.s(f"{name}-sent"), task_id=f"{name}-sent")


@app.task(name="step", bind=True)
@async_task
async def step(self, name, is_first=False):
    """`name` is the task's ID, from a source that no other task can affect."""
    seen, attempt = [context()], self.request.retries
    if is_first:
        await await_all_others(attempt)
    (port, in_child), in_thread = await asyncio.gather(fetch(name), run_sync(context))
    seen += [in_child, in_thread, context()]
    logger.info("body of %s", name)
    insert = "INSERT INTO runs VALUES ($1, $2, $3, $4, pg_backend_pid())"
    await (await database()).execute(insert, name, attempt, json.dumps(seen), port)
    if is_first and attempt == 0:
        raise self.retry(countdown=0)
    if is_first:
        await asyncio.create_task(send_children(name))
