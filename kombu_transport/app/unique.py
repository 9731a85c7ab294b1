"""The `unique` decorator, which gives each call of a task a unique ID.

The decorator only sets the headers in `broker.wire.unique`, and the broker merges the calls. It
overrides `apply_async` instead of requiring a base class, so that the task keeps the application's
own base class, such as Django's with `delay_on_commit`.
"""

import time
from collections.abc import Callable, Collection
from datetime import timedelta
from typing import Any, Literal

import kombu_transport.require_broker  # noqa: F401
from broker.client.cache.memoized import Key, name_of_call, names_in_key
from broker.client.session.checks import truncate_with_hash
from broker.errors import ConfigError
from broker.system.signatures import read_signature
from broker.wire.unique import (
    ACROSS_TENANTS,
    CALLED_AT,
    ID_BYTES_MAX,
    QUIET,
    UNIQUE,
    unique_headers,
)
from kombu_transport.app.task_decorator import Base, Bind, Pydantic, TaskDecorator, given_options
from kombu_transport.publishing.router_headers import with_headers
from kombu_transport.worker.deploys.signatures import declared_run


def unique(
    task: Callable[..., Any],
    *,
    key: Key = None,
    name: str = "",
    quiet: float | timedelta | None = None,
    at_latest: float | timedelta | None = None,
    across_tenants: bool = False,
    bind: Bind | None = None,
    base: type[Base] | None = None,
    pydantic: Pydantic | None = None,
    **options: Any,
) -> TaskDecorator[Literal["unique"], Bind, Base, Pydantic]:
    """Return a decorator that defines a unique task.

    Use `@unique(app.task, key="page")` in place of `@app.task`. Per key, tenant and queue, at
    most one task runs and one waits. Further calls join the waiting one, which runs with the newest
    arguments and gives its result to all of them.

    Args:
        task: `app.task` or `shared_task`.
        key: The argument, or list of arguments, that identifies a call, or a function of the
            arguments that returns a string. None uses all arguments, and `()` none.
        name: Tasks with the same name are merged with each other. Defaults to the task's name.
        quiet: Debounce the task: run it once no call has arrived for this many seconds.
        at_latest: The most seconds by which `quiet` delays a call. Defaults to ten times `quiet`.
        across_tenants: Also merge calls whose fairness key, schema or `raftmq_scope` differs.
        bind: Passed to `task`. Annotate `self` as `UniqueTask`.
        base: Passed to `task`.
        pydantic: Passed to `task`.
        **options: Additional arguments for `task`.

    Raises:
        ConfigError: An option is invalid.
    """
    if not is_task_decorator(task):
        raise ConfigError("write @unique(app.task, ...) or @unique(shared_task, ...)")
    if type(name) is not str:
        raise ConfigError(f"name is {name!r}; it must be a string")
    if type(across_tenants) is not bool:
        raise ConfigError(f"across_tenants is {across_tenants!r}; it must be True or False")
    options |= given_options(bind=bind, base=base, pydantic=pydantic)
    prefix = ACROSS_TENANTS if across_tenants else ""
    delays = unique_headers("any", quiet, at_latest)

    def unique_id(self: Any, /, *args: Any, **kwargs: Any) -> str:
        """Return the unique ID of a call with these arguments."""
        call = name_of_call("key", key, declared_run(self), args, kwargs)
        separator = ":" if callable(key) else ""
        return truncate_with_hash(f"{prefix}{name or self.name}{separator}{call}", ID_BYTES_MAX)

    def apply_async(
        self: Any, args: Any = None, kwargs: Any = None, *more: Any, **given: Any
    ) -> Any:
        headers = given.get("headers") or {}
        is_retry = given.get("retries") and given.get("task_id") == self.request.id
        is_derived = str(headers.get(UNIQUE)).startswith(prefix + (name or self.name))
        if UNIQUE not in headers or (is_retry and is_derived and _changes_key(self, args, kwargs)):
            headers = {**headers, UNIQUE: unique_id(self, *(args or ()), **(kwargs or {}))}
        if headers[UNIQUE] is not None:
            defaults = {} if QUIET in headers else delays
            called_ms = self.request.get(CALLED_AT) if is_retry else time.time_ns() // 1_000_000
            headers = {**defaults, CALLED_AT: called_ms, **headers}
        owner: Any = next(
            kind for kind in type(self).__mro__ if vars(kind).get("apply_async") is apply_async
        )
        return super(owner, self).apply_async(
            args, kwargs, *more, **with_headers(self.app, given, headers)
        )

    def decorate(function: Callable[..., Any]) -> Any:
        reject_unique_and_resumable({"unique_id", *options, *dir(function)})
        _check_key(key, function, is_bound=bool(bind))
        return task(apply_async=apply_async, unique_id=unique_id, **options)(function)

    return TaskDecorator(decorate)


def _changes_key(task: Any, args: Any, kwargs: Any) -> bool:
    """Return whether a retry has another key than the running call.

    Its header is no basis for this, because serializing may have changed the arguments.
    """
    try:
        running = task.unique_id(*task.request.args, **task.request.kwargs)
        return bool(task.unique_id(*(args or ()), **(kwargs or {})) != running)
    except Exception:  # noqa: BLE001  the key function may accept only the original types
        return False


def reject_unique_and_resumable(options: Collection[str]) -> None:
    """Raise `ConfigError` if a task's option or attribute names show that it is both."""
    if "unique_id" in options and "raftmq_resumable" in options:
        raise ConfigError(
            "a task cannot be both unique and resumable, because a newer call would replace the "
            "arguments of an interrupted one"
        )


def is_task_decorator(task: object) -> bool:
    """Return False for a function or a task, to which a decorator was applied directly."""
    if not callable(task) or hasattr(task, "delay"):
        return False
    return any(each.kind is each.VAR_KEYWORD for each in read_signature(task).parameters.values())


def _check_key(key: object, function: Callable[..., Any], *, is_bound: bool) -> None:
    if not (names := names_in_key("key", key)):
        return
    parameters = dict(list(read_signature(function).parameters.items())[is_bound:])
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return
    for one in names:
        if one not in parameters:
            known = ", ".join(parameters) or "none"
            raise ConfigError(
                f"key: {function.__name__} has no argument {one!r}; its arguments are: {known}"
            )
