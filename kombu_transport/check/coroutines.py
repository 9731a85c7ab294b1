"""Finds the `async def` tasks that nothing awaits, and that therefore never run."""

import inspect
import os
import sys
from collections.abc import Iterator
from typing import Any

from celery.concurrency import get_available_pool_names

from kombu_transport.check.task_options import may_receive, own_tasks
from kombu_transport.config.findings import Finding, report
from kombu_transport.config.rules import Rule


def check_coroutines(app: Any, consumer: Any = None) -> Iterator[Finding]:
    """With a worker's `consumer`, check only the tasks that its queues and pool would get."""
    if _may_have_other_pool(app):
        return
    if consumer is not None and not type(consumer.pool).__module__.startswith("celery."):
        return
    for task in own_tasks(app):
        function = getattr(task, "_orig_run", task.run)  # `autoretry_for` replaces `run`
        if getattr(function, "__globals__", {}).get("__name__") == "celery.app.base":
            function = function.__wrapped__  # and so does `pydantic=True`
        if not inspect.iscoroutinefunction(function) or _may_await(type(task)):
            continue
        if consumer is None or may_receive(app, task):
            yield report(Rule.UNAWAITED, f"task {task.name!r}")


def _may_have_other_pool(app: Any) -> bool:
    pool = app.conf.worker_pool
    is_standard = pool != "custom" and pool in get_available_pool_names()
    is_named = "CELERY_CUSTOM_WORKER_POOL" in os.environ or "celery_aio_pool" in sys.modules
    return is_named or not is_standard


def _may_await(kind: type) -> bool:
    calls = (vars(each)["__call__"] for each in kind.__mro__ if "__call__" in vars(each))
    return not all(each.__module__.startswith(("celery.", "kombu_transport.")) for each in calls)
