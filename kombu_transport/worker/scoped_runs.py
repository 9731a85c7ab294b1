"""Runs each task of a worker in the application's `raftmq_scope_context`.

Celery's signals cannot do this, because the task would still run after a receiver had failed to
select its tenant.

The context manager is left when the task's function ends, before the outcome is decided, because it
may commit a transaction. It is then entered again for the handlers, errbacks and successors.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app import trace
from celery.app.task import Context
from celery.exceptions import Ignore

from broker.client.scopes import has_django_tenants
from broker.wire.tenants import SCOPE
from kombu_transport.runtime.scope_context import (
    SCOPE_CONTEXT,
    ScopeContext,
    leave_scope,
    manager_for,
    scope_context,
)
from kombu_transport.runtime.tenants import marking_left_over, tasks_keep_schemas
from kombu_transport.runtime.thread_state import as_current_task, renewed_connections
from kombu_transport.worker.outcome.late_runs import AROUND_FUNCTION, claim_error

logger = logging.getLogger(__name__)

_MARK: Final = "enters_scope"


def scope_tracers(app: Any) -> None:
    """Wrap the tracers that Celery has built for this process. Raises `ConfigError`."""
    select, keeps_schemas = scope_context(app), has_django_tenants() and tasks_keep_schemas(app)
    for task in app.tasks.values():
        if task.__trace__ is None or hasattr(task.__trace__, _MARK):
            continue
        if select is not None:
            task.__trace__ = _scoped(task, task.__trace__, select)
        if keeps_schemas:
            task.__trace__ = _marking_schemas(task.__trace__)


def _marking_schemas(tracer: Callable[..., Any]) -> Callable[..., Any]:
    """Keep the schema that a run leaves selected from scoping its successors and later tasks."""

    @wraps(tracer)
    def trace_and_mark(*args: Any, **options: Any) -> Any:
        with marking_left_over(), AROUND_FUNCTION.set(marking_left_over):
            return tracer(*args, **options)

    setattr(trace_and_mark, _MARK, True)
    return trace_and_mark


def _scoped(task: Any, tracer: Callable[..., Any], select: ScopeContext) -> Callable[..., Any]:
    @wraps(tracer)
    def trace_in_scope(id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        with ExitStack() as stack:
            # The context manager may make queries before and after Celery renews the connections.
            stack.enter_context(renewed_connections(reuse=True))
            scope, entered = _scope_of(request or {}), _add_scope(stack)
            try:
                entered.enter_context(manager_for(select, scope))
            except Exception as error:  # noqa: BLE001  it becomes the task's failure
                context = Context(request, args=args, kwargs=kwargs, called_directly=False)
                return _fail(task, context, error)
            around = partial(_leaving_scope, entered, select, scope)
            stack.callback(AROUND_FUNCTION.reset, AROUND_FUNCTION.set(around))
            return tracer(id, args, kwargs, request)

    setattr(trace_in_scope, _MARK, True)
    return trace_in_scope


@contextmanager
def _leaving_scope(entered: ExitStack, select: ScopeContext, scope: object) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        leave_scope(entered, error)
        raise
    else:
        leave_scope(entered, None)
    finally:
        try:
            entered.enter_context(manager_for(select, scope))
        except Exception:
            logger.exception("%s failed, so a task is reported outside its scope", SCOPE_CONTEXT)


def _add_scope(stack: ExitStack) -> ExitStack:
    """Return a stack for the context manager, whose exit cannot change a decided outcome."""
    entered = ExitStack()

    def leave() -> None:
        try:
            entered.close()
        except Exception:
            logger.exception("%s failed to leave a scope", SCOPE_CONTEXT)

    stack.callback(leave)
    return entered


def _scope_of(request: dict[str, Any]) -> object:
    return request.get(SCOPE, (request.get("headers") or {}).get(SCOPE))  # protocol 2, or 1


def _fail(task: Any, context: Any, error: Exception) -> Any:
    """Fail a task as if it had raised the error that is being handled, and return as a tracer."""
    info, raised = trace.TraceInfo(states.FAILURE, error), ExceptionInfo()
    with as_current_task(task, context):
        try:
            claim_error(task, error)
        except Ignore as decided:
            info, raised = trace.TraceInfo(states.IGNORED, decided), ExceptionInfo()
        else:
            info.handle_error_state(task, context)
    return trace.trace_ok_t(raised, info, None, None)


def enter_scope_of(request: Any, stack: ExitStack) -> None:
    """Select the tenant of a task that is being finalized, which must continue even without it."""
    try:
        if has_django_tenants() and tasks_keep_schemas(request.app):
            stack.enter_context(marking_left_over())
        if (select := scope_context(request.app)) is not None:
            _add_scope(stack).enter_context(manager_for(select, _scope_of(request.request_dict)))
    except Exception:
        text = "%s failed, so task %s[%s] is finalized outside its scope"
        logger.exception(text, SCOPE_CONTEXT, request.name, request.id)
