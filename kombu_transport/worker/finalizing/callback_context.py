"""The context in which a worker's own threads run a task's callbacks."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from billiard.einfo import ExceptionInfo

from kombu_transport.runtime.tenants import in_schema_of
from kombu_transport.runtime.thread_state import as_current_task, renewed_connections
from kombu_transport.worker.scoped_runs import enter_scope_of


def exception_info(error: BaseException) -> Any:
    """Build a Celery `ExceptionInfo` for an exception that was never raised."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


@contextmanager
def task_context(request: Any) -> Iterator[None]:
    """Make the request's task the current task, as Celery does for a running task's callbacks."""
    task, context = request.task, request._context
    with (
        as_current_task(task, context),
        renewed_connections(reuse=False),
        in_schema_of(vars(context), task),
        ExitStack() as scope,
    ):
        enter_scope_of(request, scope)
        yield
