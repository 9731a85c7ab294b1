"""The `singleton` decorator, which defines a `SingletonTask`."""

from collections.abc import Callable
from typing import Any, Literal

import kombu_transport.require_broker  # noqa: F401
from broker.client.cache.memoized import Key
from kombu_transport.app.singleton import SingletonTask, combine_bases
from kombu_transport.app.task_decorator import Base, Bind, Pydantic, TaskDecorator, given_options


def singleton(
    task: Callable[..., Callable[..., Any]],
    *,
    key: Key = None,
    on_running: str = "wait",
    limit: int = 1,
    name: str = "",
    wait: float = 0.0,
    countdown: float = 1.0,
    countdown_max: float = 30.0,
    ttl: float = 10.0,
    across_tenants: bool = False,
    bind: Bind | None = None,
    base: type[Base] | None = None,
    pydantic: Pydantic | None = None,
    **options: Any,
) -> TaskDecorator[Literal["singleton"], Bind, Base, Pydantic]:
    """Return a decorator that defines a singleton task.

    Use `@singleton(app.task, key="user", on_running="skip")` in place of `@app.task`. The arguments
    from `key` to `across_tenants` set the `singleton_*` attributes of `SingletonTask`.

    Args:
        task: `app.task` or `shared_task`.
        bind: Passed to `task`. Annotate `self` as `SingletonTask`.
        base: The task's base class, instead of the application's.
        pydantic: Passed to `task`.
        **options: Additional arguments for `task`.

    Raises:
        ConfigError: A singleton option is invalid.
    """
    kind: type = base or SingletonTask
    decorate = task(
        base=kind if issubclass(kind, SingletonTask) else combine_bases(SingletonTask, kind),
        singleton_key=key,
        singleton_on_running=on_running,
        singleton_limit=limit,
        singleton_name=name,
        singleton_wait=wait,
        singleton_countdown=countdown,
        singleton_countdown_max=countdown_max,
        singleton_ttl=ttl,
        singleton_across_tenants=across_tenants,
        **given_options(bind=bind, pydantic=pydantic),
        **options,
    )
    return TaskDecorator(decorate)
