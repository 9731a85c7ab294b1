"""Checks whether django-celery-results has counted a chord's stored parts.

That backend only decrements a counter. If a part is counted twice, the counter runs out before the
last part has finished, and the body is never sent.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, Final

from celery import states
from celery.result import ResultSet

from broker.task_model.workflows import tasks_of_chain

_IDS_PER_QUERY: Final = 500


def is_django_backend(backend: Any) -> bool:
    module = sys.modules.get("django_celery_results.backends.database")
    return module is not None and isinstance(backend, module.DatabaseBackend)


def django_chord_part(backend: Any, context: Any) -> tuple[str, str] | None:
    """Return the task ID and group ID of the part that a task is, or that ends its chain."""
    if not is_django_backend(backend):
        return None
    if context.chord:
        return context.id, context.group
    for step in tasks_of_chain(context.chain):
        if (options := step["options"]).get("chord"):
            return options["task_id"], options.get("group_id")
    return None


def has_counted_stored_parts(backend: Any, group_id: str) -> bool:
    """Return whether the chord waits only for unfinished parts. False for other backends."""
    if not is_django_backend(backend):
        return False
    from django_celery_results.models import ChordCounter

    if (counter := ChordCounter.objects.filter(group_id=group_id).first()) is None:
        return True
    ids = list(_task_ids(counter.group_result(app=backend.app)))
    finished = backend.TaskModel._default_manager.filter(status__in=states.READY_STATES)
    stored = sum(
        finished.filter(task_id__in=ids[start : start + _IDS_PER_QUERY]).count()
        for start in range(0, len(ids), _IDS_PER_QUERY)
    )
    return bool(counter.count <= len(ids) - stored)


def _task_ids(result: Any) -> Iterator[str]:
    if isinstance(result, ResultSet):
        for each in result.results:
            yield from _task_ids(each)
    else:
        yield result.id
