"""Lets a running task see that it was revoked, with any pool.

    revoke --control message--> the worker's main thread ---shared memory--> `is_cancelled`
           '--the broker------> the thread of its session --'

A worker with the pool solo reads no control message while it runs a task, and `raftmq task revoke`
sends none.

Celery itself can only end the process of a task (`terminate=True`), and only with the pool prefork.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable
from typing import Any, Final

from kombu_transport.name_collision import collision_message
from kombu_transport.worker import shared_memory
from kombu_transport.worker.shared_memory import REVOKED_BYTES

_SIZE: Final = 8  #: bytes of a task's key
REMEMBERED: Final = REVOKED_BYTES // _SIZE
"""Tasks revoked last of which a worker knows."""
HELD_MAX: Final = REMEMBERED // 2
"""So many tasks that the worker holds are not forgotten, however many others are revoked."""


_places = itertools.count()
"""The keys of the last revoked tasks are a ring in shared memory. This counts its writes."""


def noting_revocations(revoke: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the worker's handler of the control command `revoke`."""

    @functools.wraps(revoke)
    def note_and_revoke(state: Any, task_id: Any, *args: Any, **kwargs: Any) -> Any:
        ids = (task_id,) if isinstance(task_id, str) else task_id or ()
        if collision_message() is None:  # otherwise this application does not use RaftMQ
            note_keys(_key_of(each) for each in ids)
        return revoke(state, task_id, *args, **kwargs)

    return note_and_revoke


def note_revoked(task_id: str) -> None:
    """Tell all processes of this worker that the task is revoked."""
    note_keys((_key_of(task_id),))


def note_keys(keys: Iterable[int]) -> None:
    """Do the same for the tasks with these keys. Any thread may call this."""
    if shared_memory.current is None:
        return
    ring, held = shared_memory.current.revoked, _held()
    for key in keys:
        if not _is_revoked(key):
            places = (place % REMEMBERED * _SIZE for place in _places)
            at = next(at for at in places if ring[at : at + _SIZE] not in held)
            ring[at : at + _SIZE] = key.to_bytes(_SIZE, "little")


def _key_of(task_id: object) -> int:
    import kombu_transport.require_broker  # noqa: F401
    from broker.wire.queues import task_key  # lazy, because every Celery command loads this module

    return task_key(str(task_id))


def _held() -> set[bytes]:
    """Return the keys of the tasks that this worker holds; of many, those that run."""
    from celery.worker.state import requests

    here = sorted(requests.copy().items(), key=lambda item: not getattr(item[1], "time_start", 0))
    return {_key_of(id).to_bytes(_SIZE, "little") for id, _ in here[:HELD_MAX]}


def _is_revoked(key: int) -> bool:
    memory, sought, at = shared_memory.current, key.to_bytes(_SIZE, "little"), -1
    while memory is not None and (at := memory.revoked.find(sought, at + 1, REVOKED_BYTES)) >= 0:
        if at % _SIZE == 0:
            return True
    return False


def is_cancelled() -> bool:
    """Return whether the task that runs here was revoked. Then it should clean up and end.

    This looks into memory alone, so a loop may ask each time. End with `raise TaskRevokedError()`
    of `celery.exceptions` if `get()` shall raise that. Outside of a worker the answer is False.
    """
    from celery._state import get_current_task

    task = get_current_task()
    return task is not None and _has_revoked_request(task)


def _has_revoked_request(task: Any) -> bool:
    """Return whether this run of the task was revoked: see `kombu_transport.is_cancelled`."""
    return task.request.id is not None and _is_revoked(_key_of(task.request.id))


def offer_to_tasks() -> None:
    """Give all tasks the method `is_cancelled`, unless their own class has one."""
    from celery.app.task import Task

    if not hasattr(Task, "is_cancelled"):
        Task.is_cancelled = _has_revoked_request
