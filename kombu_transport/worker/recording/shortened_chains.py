"""Reports to the main process that a task has dropped later steps, as with `request.chain = None`.

The pool returns only a successful run's `repr` and its duration, so the duration has the mark.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

STEPS_LEFT: Final[ContextVar[int]] = ContextVar("raftmq_steps_left")
"""The length of `request.chain` when the task's function returned."""


class ShortenedRuntime(float):
    """The duration of a successful run that has dropped later steps."""


def marking_shortened_chain(tracer: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(tracer)
    def trace(id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        if not (planned := len((request or {}).get("chain") or ())):
            return tracer(id, args, kwargs, request)
        STEPS_LEFT.set(planned)
        result = tracer(id, args, kwargs, request)
        if STEPS_LEFT.get() < planned and result.info is None and result.runtime is not None:
            return result._replace(runtime=ShortenedRuntime(result.runtime))
        return result

    return trace
