"""The Django app, which creates the outbox table and routes `delay_on_commit` through it."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from celery.utils import uuid
from django.apps import AppConfig

from kombu_transport.app.which_broker import is_raftmq_app
from kombu_transport.install import InstallPhase, install
from kombu_transport.outbox import outbox
from kombu_transport.outbox.capture import current_transaction


class OutboxConfig(AppConfig):
    name = "kombu_transport.outbox"
    label = "raftmq_outbox"
    verbose_name = "RaftMQ outbox"

    def ready(self) -> None:
        install(InstallPhase.DJANGO_OUTBOX)


def applying_through_outbox(on_commit: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(on_commit)
    def apply_async_on_commit(task: Any, *args: Any, **options: Any) -> Any:
        if task.app.conf.task_always_eager or not is_raftmq_app(task.app):
            # `task_id` is the third parameter of `apply_async`.
            id = (args[2] if len(args) > 2 else options.get("task_id")) or uuid()
            if len(args) > 2:
                on_commit(task, *args[:2], id, *args[3:], **options)
            else:
                on_commit(task, *args, **{**options, "task_id": id})
            return task.AsyncResult(id)
        if current_transaction() is not None:
            return task.apply_async(*args, **options)
        with outbox():
            return task.apply_async(*args, **options)

    return apply_async_on_commit


def delaying_through_outbox(on_commit: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(on_commit)
    def delay_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        return task.apply_async_on_commit(args, kwargs)

    return delay_on_commit
