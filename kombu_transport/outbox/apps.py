"""The Django app, which creates the outbox table and routes `delay_on_commit` through it."""

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import wraps
from typing import Any, Final

from celery.utils import uuid
from django.apps import AppConfig

from kombu_transport.outbox import outbox
from kombu_transport.outbox.capture import current_transaction, require_patches
from kombu_transport.patching import Patch
from kombu_transport.runtime.which_broker import is_raftmq_app


class OutboxConfig(AppConfig):
    name = "kombu_transport.outbox"
    label = "raftmq_outbox"
    verbose_name = "RaftMQ outbox"

    def ready(self) -> None:
        require_patches(DJANGO_OUTBOX_PATCHES)


def applying_through_outbox(on_commit: Callable[..., Any], _: object) -> Callable[..., Any]:
    return _through_outbox(on_commit, "apply_async")


def delaying_through_outbox(on_commit: Callable[..., Any], _: object) -> Callable[..., Any]:
    return _through_outbox(on_commit, "delay")


def _through_outbox(on_commit: Callable[..., Any], method: str) -> Callable[..., Any]:
    """Wrap Celery's function that calls the task's `method` after the commit."""

    @wraps(on_commit)
    def send_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        app, send = task.app, getattr(task, method)
        is_mocked = any(map(_is_mocked, (task, task, app), (method, "apply_async", "send_task")))
        if not (is_mocked or app.conf.task_always_eager) and is_raftmq_app(app):
            with outbox() if current_transaction() is None else nullcontext():
                return send(*args, **kwargs)
        id = (method == "apply_async" and _given_id(args, kwargs)) or uuid()
        on_commit(task if is_mocked else _with_next_id(task, id), *args, **kwargs)
        return task.AsyncResult(id)

    return send_on_commit


def _is_mocked(owner: object, name: str) -> bool:
    """Return whether a test has mocked a method, and thus expects a call only after the commit."""
    methods = [vars(each).get(name) for each in (owner, *type(owner).__mro__)]
    if any(hasattr(each, "assert_called") for each in methods):
        return True
    # Outside tests, a plain replacement is instrumentation, which must not disable the outbox.
    is_replaced = methods[0] is not None and getattr(methods[0], "__self__", None) is not owner
    is_test = hasattr(sys.modules.get("django.core.mail"), "outbox")  # set by test runners
    return is_replaced and is_test


def _given_id(args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    return args[2] if len(args) > 2 else options.get("task_id")  # of `apply_async`


def _with_next_id(task: Any, id: str) -> Any:
    """Return a copy of a task whose next call has a given ID, which `delay` cannot pass on."""
    ids = iter([id])

    def apply_async(*args: Any, **options: Any) -> Any:
        task_id = _given_id(args, options) or next(ids, None)
        if len(args) > 2:
            return task.apply_async(*args[:2], task_id, *args[3:], **options)
        return task.apply_async(*args, **{**options, "task_id": task_id})

    copy = object.__new__(type(task))
    vars(copy).update(vars(task), apply_async=apply_async)
    return copy


DJANGO_OUTBOX_PATCHES: Final = (
    *(
        Patch(
            f"celery.contrib.django.task:DjangoTask.{method}_on_commit",
            wrapper,
            "Celery publishes after the commit, so a crash or an outage would lose the task.",
        )
        for method, wrapper in (
            ("apply_async", applying_through_outbox),
            ("delay", delaying_through_outbox),
        )
    ),
)
