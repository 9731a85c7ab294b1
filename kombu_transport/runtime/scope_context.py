"""Enters the application's `raftmq_scope_context` around the code of a task.

Applications on other brokers load this module, so the rest of RaftMQ is imported only for an
application that has the setting.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import wraps
from typing import Any, Final

lazy from broker.errors import ConfigError
lazy from kombu_transport.runtime.tenants import function_in_setting, scope_function, scope_of_call

SCOPE_CONTEXT: Final = "raftmq_scope_context"
_FUNCTION: Final = "_raftmq_scope_context"

ScopeContext = Callable[[Any], AbstractContextManager[object]]


def scope_context(app: Any) -> ScopeContext | None:
    """Return the function that the setting names, reading it once. Raises `ConfigError`."""
    if _FUNCTION not in vars(app):
        vars(app)[_FUNCTION] = None if app.conf.get(SCOPE_CONTEXT) is None else _load(app)
    function: ScopeContext | None = vars(app)[_FUNCTION]
    return function


def _load(app: Any) -> Any:
    if scope_function(app) is None:
        raise ConfigError(f"{SCOPE_CONTEXT} needs raftmq_scope, which gives each task its scope")
    return function_in_setting(app, SCOPE_CONTEXT)


def manager_for(select: ScopeContext, scope: object) -> AbstractContextManager[object]:
    """Return the application's context manager for a scope. Raises `ConfigError`."""
    manager: object = select(scope)
    if not isinstance(manager, AbstractContextManager):
        kind = type(manager).__name__
        raise ConfigError(f"{SCOPE_CONTEXT} returned {kind}; it must return a context manager")
    return manager


def leave_scope(entered: ExitStack, error: BaseException | None) -> None:
    """Leave the context manager with a task's error, which it cannot suppress."""
    if error is None:
        entered.close()
    else:
        entered.__exit__(type(error), error, error.__traceback__)


def applying_in_scope(apply: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `Task.apply`, which runs a task eagerly."""

    @wraps(apply)
    def apply_in_scope(task: Any, /, *args: Any, **options: Any) -> Any:
        if (select := scope_context(task.app)) is None:
            return apply(task, *args, **options)
        entered = ExitStack()
        scope = scope_of_call(task.app, options.get("headers") or {})
        entered.enter_context(manager_for(select, scope))
        try:
            result = apply(task, *args, **options)
        except BaseException as error:
            leave_scope(entered, error)
            raise
        leave_scope(entered, result.result if result.failed() else None)
        return result

    return apply_in_scope
