"""Reads and writes the end of a task that does not run here, with any result backend."""

from __future__ import annotations

from typing import Any

from celery import states
from celery.backends.rpc import RPCBackend


def store_failure(
    request: Any,
    error: Any,
    state: str = states.FAILURE,
    traceback: str | None = None,
    *,
    calls_errbacks: bool = True,
) -> None:
    """Store the error as the result, fail its chain and its chord, and call `link_error`."""
    request.task.backend.mark_as_failure(
        request.id,
        error,
        traceback,
        request=request._context,
        store_result=request.store_errors,
        call_errbacks=calls_errbacks,
        state=state,
    )


def stored_meta(request: Any, task_id: str) -> dict[str, Any]:
    """Return what the result backend of a request knows of a task; PENDING if nobody can tell."""
    # With `rpc://` only the caller can read a result.
    if not isinstance(request.task.backend, RPCBackend):
        try:
            return dict(request.task.backend.get_task_meta(task_id))
        except (NotImplementedError, AttributeError):  # there is no backend
            pass
    return {"status": states.PENDING}
