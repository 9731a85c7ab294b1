"""Finds an application's tasks, and where the values of their options come from."""

from itertools import takewhile
from typing import Any

from celery.app.annotations import resolve_all


def own_tasks(app: Any) -> list[Any]:
    return [task for name, task in sorted(app.tasks.items()) if not name.startswith("celery.")]


def declares(task: Any, option: str) -> bool:
    """Return whether a task has its own value for an option, which a setting would not change."""
    # Binding adds `__bound__` to a class, and then the values that it copies from the settings.
    return is_annotated(task, option) or any(
        name == option and vars(kind)[name] is not None
        for kind in type(task).__mro__
        for name in takewhile(lambda name: name != "__bound__", vars(kind))
        if kind.__module__ != "celery.app.task"
    )


def is_annotated(task: Any, option: str) -> bool:
    return any(option in each for each in resolve_all(task.app.annotations, task))


def may_receive(app: Any, task: Any) -> bool:
    """Return whether a task may be routed to a queue of this process's worker."""
    try:
        route = app.amqp.router.lookup_route(task.name, (), {}, {}, task) or {}
    except Exception:  # noqa: BLE001  a router function that needs the call's arguments
        return True
    queue = getattr(task, "queue", None) or route.get("queue")
    if queue is None and route:  # routed by exchange
        return True
    name = getattr(queue, "name", queue) or app.conf.task_default_queue
    return name in app.amqp.queues.consume_from
