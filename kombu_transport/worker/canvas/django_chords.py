"""Makes it safe to repeat each step of a chord with django-celery-results.

That backend decrements a counter and deletes it at zero. A part that is counted twice, or a crash
after the deletion, would keep the body from being sent.

Here, the counter stays at one until every part has a final state. One part then claims it by
renaming it, and deletes it after sending the body. If its process dies, the part is counted again
and finds its claim, whose count is a nonce that deduplicates the body. No step holds a lock.
"""

from collections.abc import Callable, Iterator
from functools import partial, wraps
from secrets import randbits
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

from celery import maybe_signature, states
from celery.result import GroupResult, ResultSet
lazy from django.db import router
lazy from django.db.models import F

from kombu_transport.publishing.chord_sends import IS_POLLED
from kombu_transport.publishing.steps import Steps
from kombu_transport.runtime.which_broker import is_raftmq_app
from kombu_transport.worker.canvas.follow_ups import send_follow_up
from kombu_transport.worker.outcome.soft_limits import ignoring_soft_limit
from kombu_transport.worker.outcome.unsent_steps import CAN_RECOUNT

_IDS_PER_QUERY: Final = 500


def keeping_counter(create: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `DatabaseBackend.apply_chord`, which raises if a partly sent chord is sent again."""

    @wraps(create)
    def create_once(self: Any, /, header_result_args: Any, *args: Any, **options: Any) -> Any:
        header = header_result_args
        if not isinstance(header, GroupResult):
            header = self.app.GroupResult(*header)
        counter = _counters().filter(group_id=header.id).first()
        if counter and _task_ids(counter.group_result(app=self.app)) == _task_ids(header):
            return None
        return create(self, header_result_args, *args, **options)

    return create_once


def counting_until_finished(count: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `DatabaseBackend.on_chord_part_return`."""

    @wraps(count)
    @ignoring_soft_limit()
    def count_part(
        self: Any, /, request: Any, state: str, result: Any, *args: Any, **options: Any
    ) -> Any:
        if is_raftmq_app(self.app) and request.id and request.group:
            _store_if_ignored(backend := reading_primary(self), request, state, result)
            polled = (request.chord or {}).get("options", {}).get(IS_POLLED)
            if polled == request.group or _count(backend, request):
                return None
        return count(self, request, state, result, *args, **options)  # warns of a missing counter

    setattr(count_part, CAN_RECOUNT, True)
    return count_part


def _store_if_ignored(backend: Any, request: Any, state: str, result: Any) -> None:
    """Store the outcome of a part with `ignore_result`, because the body's values are read."""
    task = backend.app.tasks.get(request.get("task"))
    is_ignored = request.ignore_result or getattr(task, "ignore_result", False)
    if is_ignored and (state == states.SUCCESS or backend.get_state(request.id) != state):
        backend.store_result(request.id, result, state, request=request)


def reading_primary(backend: Any) -> Any:
    """Return a backend that reads results where it writes them, because a replica can lag."""
    if (model := getattr(backend, "TaskModel", None)) is None:
        return backend
    if not router.routers:
        return backend
    manager = model._default_manager.db_manager(router.db_for_write(model))
    reader = object.__new__(type(backend))
    vars(reader).update(vars(backend), TaskModel=_Model(model, manager))
    return reader


class _Model:
    """A model class with another default manager."""

    def __init__(self, model: Any, manager: Any) -> None:
        self._model, self._default_manager = model, manager

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)


def _counters() -> Any:
    from django_celery_results.models import ChordCounter

    return ChordCounter.objects.using(router.db_for_write(ChordCounter))


def _count(backend: Any, request: Any) -> bool:
    """Count a part and finish its chord if that is due. Return False if there is no counter."""
    from django_celery_results.backends.database import trigger_callback

    waiting = _counters().filter(group_id=request.group)
    if waiting.filter(count__gt=1).update(count=F("count") - 1):
        return True
    claim = str(uuid5(NAMESPACE_OID, f"{request.group}/{request.id}"))
    claimed = _counters().filter(group_id=claim)
    if (counter := waiting.first() or claimed.first()) is None:
        return False
    header = counter.group_result(app=backend.app)
    if not _is_finished(backend, header):
        return True
    nonce = counter.count
    if counter.group_id != claim:
        nonce = randbits(31)  # a chord's IDs can be reused
        claimed.exclude(pk=counter.pk).delete()
        if not waiting.filter(pk=counter.pk).update(group_id=claim, count=nonce):
            return True
    app, header.id = backend.app, request.group
    # Another thread can undo `allow_join_result`, whose flag is shared by the whole process.
    header.join = partial(header.join, disable_sync_subtasks=False)
    for part in _results_in(header):
        part.backend = backend
    body = maybe_signature(request.chord, app=app)
    try:
        with Steps(f"{claim}/{nonce}", request.chord):
            send_follow_up(app, trigger_callback, app, body, header)
    except Exception:
        claimed.delete()  # or each repetition would call the errbacks, and fail again
        raise
    claimed.delete()
    return True


def _is_finished(backend: Any, header: Any) -> bool:
    ids = _task_ids(header)
    finished = backend.TaskModel._default_manager.filter(status__in=states.READY_STATES)
    for start in reversed(range(0, len(ids), _IDS_PER_QUERY)):
        batch = ids[start : start + _IDS_PER_QUERY]
        stored = finished.filter(task_id__in=batch).values_list("task_id", flat=True)
        # A subclass may store results elsewhere.
        if any(backend.get_state(each) not in states.READY_STATES for each in {*batch} - {*stored}):
            return False
    return True


def _task_ids(result: Any) -> list[str]:
    return [each.id for each in _results_in(result)]


def _results_in(result: Any) -> Iterator[Any]:
    if isinstance(result, ResultSet):
        for each in result.results:
            yield from _results_in(each)
    else:
        yield result
