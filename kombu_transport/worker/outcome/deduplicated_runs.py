"""Completes a redelivered task that `worker_deduplicate_successful_tasks` keeps from running.

If the task's stored state is `SUCCESS`, Celery's tracer returns without counting it in its chord,
and sends its successors again unless the result lists them.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

from celery import states
from celery.app.task import Context
from celery.exceptions import BackendGetMetaError, Reject

from kombu_transport.errors import is_permanent
from kombu_transport.runtime.thread_state import as_current_task
from kombu_transport.worker.outcome.unsent_steps import Unreported, abilities_of, count_in_chord
from kombu_transport.worker.step_keys import has_message, successor_steps


def completing_duplicates(task: Any, tracer: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the tracer of a task to which the setting applies."""

    @wraps(tracer)
    def trace(id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        context = Context(request or {}, args=args, called_directly=False, kwargs=kwargs)
        if not (context.delivery_info or {}).get("redelivered") or not has_message(context):
            return tracer(id, args, kwargs, request)
        try:
            meta = task.backend.get_task_meta(id)
        except BackendGetMetaError:  # Celery runs the task in that case
            meta = {}
        if meta.get("status") != states.SUCCESS:
            return tracer(id, args, kwargs, request)
        with as_current_task(task, context):
            try:
                with successor_steps(context):
                    traced = tracer(id, args, kwargs, request)
            except Reject as error:  # Celery cannot send the successors yet
                raise Unreported(error.reason, error.requeue) from error
            _count(task.backend, context, meta["result"])
        return traced

    return trace


def _count(backend: Any, context: Any, value: Any) -> None:
    try:
        if abilities_of(backend).can_recount:
            count_in_chord(backend, context, states.SUCCESS, value)
    except Exception as error:  # from the result backend
        if is_permanent(error):
            raise
        raise Unreported(error, requeue=True) from error
