"""Enters the application's `raftmq_scope_context` around the code of a task.

Applications on other brokers load this module, so the rest of RaftMQ is imported only for an
application that has the setting.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import wraps
from typing import Any, Final

logger = logging.getLogger(__name__)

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
    from broker.errors import ConfigError
    from kombu_transport.runtime.tenants import function_in_setting, scope_function

    if scope_function(app) is None:
        raise ConfigError(f"{SCOPE_CONTEXT} needs raftmq_scope, which gives each task its scope")
    return function_in_setting(app, SCOPE_CONTEXT)


@contextmanager
def in_scope(select: ScopeContext, scope: object) -> Iterator[None]:
    """Enter the application's context manager. Its exit cannot change the block's outcome."""
    from broker.errors import ConfigError

    manager: object = select(scope)
    if not isinstance(manager, AbstractContextManager):
        kind = type(manager).__name__
        raise ConfigError(f"{SCOPE_CONTEXT} returned {kind}; it must return a context manager")
    entered = ExitStack()
    entered.enter_context(manager)
    try:
        yield
    finally:
        try:
            entered.close()
        except Exception:
            logger.exception("%s failed to leave scope %r", SCOPE_CONTEXT, scope)


def applying_in_scope(apply: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `Task.apply`, which runs a task eagerly."""

    @wraps(apply)
    def apply_in_scope(task: Any, /, *args: Any, **options: Any) -> Any:
        if (select := scope_context(task.app)) is None:
            return apply(task, *args, **options)
        from kombu_transport.runtime.tenants import scope_of_call

        with in_scope(select, scope_of_call(task.app, options.get("headers") or {})):
            return apply(task, *args, **options)

    return apply_in_scope
