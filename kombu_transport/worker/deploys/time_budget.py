"""Decides when a resumable task continues in a new run, before the application's time limit.

That limit is meant for tasks that hang. A limit on the task or the call is meant for this work, and
a new run would restart it, so such a task never yields. Celery copies the application's limits
into every task and message, so explicit limits are recorded where they are given.
"""

import math
import time
from collections.abc import Mapping
from typing import Any, Final

from celery.app.annotations import resolve_all
from celery.utils.time import maybe_iso8601, maybe_make_aware

_LIMITS: Final = ("time_limit", "soft_time_limit")
_EXPLICIT: Final = "raftmq_has_time_limit"
"""The task attribute or header that marks a limit as explicit."""
EXPIRY_MARGIN_S: Final = 5.0
"""A task that expires within this time keeps running, because it might not be resumed."""


def mark_task_limit(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that record whether a task's decorator sets a limit."""
    return {_EXPLICIT: any(map(options.get, _LIMITS))}


def mark_call_limit(app: Any, options: dict[str, Any]) -> None:
    """Add a header to the options of a call whose own limit could pass for the application's."""
    is_retry = options.get("retries")  # it repeats the limits and headers of its message
    given = [name for name in _LIMITS if options.get(name) and not is_retry]
    if any(options[name] == app.conf[f"task_{name}"] for name in given):
        options["headers"] = {**(options.get("headers") or {}), _EXPLICIT: True}


def limits_of_pool(pool: Any) -> list[float | None]:
    """Return a worker's hard and soft limits, which come from its settings or its command line."""
    return [pool.options.get(name) for name in ("timeout", "soft_timeout")]


class TimeBudget:
    """The time for which the current run of a task may continue past its checkpoints."""

    def __init__(self, task: Any, of_pool: list[float | None]) -> None:
        request = task.request
        copies = [*(request.timelimit or ()), *(getattr(task, name) for name in _LIMITS)]
        limit_s = min(filter(None, [*of_pool, *copies]), default=math.inf)
        if limit_s < math.inf and _has_explicit_limit(task):
            limit_s = math.inf
        # Yielding halfway leaves the other half for the step in progress.
        self._ends_at, self._expires = time.monotonic() + limit_s / 2, request.expires

    @property
    def is_spent(self) -> bool:
        if time.monotonic() < self._ends_at:
            return False
        return not self._expires or (
            maybe_make_aware(maybe_iso8601(self._expires)).timestamp()
            > time.time() + EXPIRY_MARGIN_S
        )


def _has_explicit_limit(task: Any) -> bool:
    request, conf = task.request, task.app.conf
    # Binding a class to an application is what copies the limits into it.
    bases = [vars(kind) for kind in type(task).__mro__ if not vars(kind).get("__bound__")]
    sources = [*bases, *resolve_all(task.app.annotations, task)]
    return bool(getattr(task, _EXPLICIT) or request.get(_EXPLICIT)) or any(
        any(source.get(name) for source in sources)
        or {getattr(task, name), of_call} - {None, 0, conf[f"task_{name}"]}
        for name, of_call in zip(_LIMITS, request.timelimit or (None, None), strict=False)
    )
