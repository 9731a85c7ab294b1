"""Makes it safe to count a chord's part twice with django-celery-results.

That backend decrements a counter, and gives up if a part is unfinished when it reaches zero. A
redelivered part would thus keep the body from being sent. Here, the counter stays at one until
every part has a final state, so a worker can also count a part whose process may not have done so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final

from celery import states
from celery.result import ResultSet

from kombu_transport.runtime.which_broker import is_raftmq_app

_IDS_PER_QUERY: Final = 500


def counting_until_finished(count: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `DatabaseBackend.on_chord_part_return`."""

    @wraps(count)
    def count_part(self: Any, /, request: Any, *args: Any, **options: Any) -> Any:
        from django.db.models import F
        from django_celery_results.models import ChordCounter

        if is_raftmq_app(self.app) and request.id and request.group:
            counters = ChordCounter.objects.filter(group_id=request.group)
            if counters.filter(count__gt=1).update(count=F("count") - 1):
                return None
            if (counter := counters.first()) is not None and not _is_finished(self, counter):
                return None
        return count(self, request, *args, **options)

    vars(count_part)["can_repeat"] = True  # an override in a subclass lacks this mark
    return count_part


def _is_finished(backend: Any, counter: Any) -> bool:
    ids = list(_task_ids(counter.group_result(app=backend.app)))
    finished = backend.TaskModel._default_manager.filter(status__in=states.READY_STATES)
    for start in reversed(range(0, len(ids), _IDS_PER_QUERY)):
        batch = ids[start : start + _IDS_PER_QUERY]
        stored = finished.filter(task_id__in=batch).values_list("task_id", flat=True)
        # A subclass may store results elsewhere.
        if any(backend.get_state(each) not in states.READY_STATES for each in {*batch} - {*stored}):
            return False
    return True


def _task_ids(result: Any) -> Iterator[str]:
    if isinstance(result, ResultSet):
        for each in result.results:
            yield from _task_ids(each)
    else:
        yield result.id
