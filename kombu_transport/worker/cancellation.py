"""Cooperative cancellation, which lets a running task detect its revocation in any pool.

Revocations are recorded in shared memory, where `is_cancelled` reads them. They arrive in two ways:
as Celery control messages in the worker's main thread, and as broker notifications in the client's
I/O thread. The notifications are needed because a solo worker reads no control messages while a
task runs, and `raftmq task revoke` does not send any.

Celery on its own can only kill a task's process (`terminate=True`), and only in the prefork pool.
"""

import functools
import itertools
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any, Final
from uuid import UUID

from kombu.utils.functional import maybe_list
lazy from celery._state import get_current_task
lazy from celery.worker.state import requests

from kombu_transport.name_collision import collision_message
from kombu_transport.patching import Patch
from kombu_transport.runtime import shared_memory
from kombu_transport.runtime.shared_memory import REVOKED_BYTES
lazy from broker.wire.queues import task_key
lazy from kombu_transport.runtime.canceled_workflows import is_canceled

_SIZE: Final = 8  #: size of a task key in bytes
REVOKED_TASKS_MAX: Final = REVOKED_BYTES // _SIZE
"""Number of recently revoked tasks that a worker remembers."""
HELD_MAX: Final = REVOKED_TASKS_MAX // 2
"""Maximum number of this worker's reserved tasks whose revocation is never forgotten.

Other entries in the ring buffer of revoked tasks are overwritten when it is full.
"""


_places = itertools.count()
"""Write counter for the ring buffer of revoked task keys in shared memory."""


def noting_revocations(revoke: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the worker's `revoke` control command to update shared memory and batch its writes."""

    @functools.wraps(revoke)
    def note_and_revoke(state: Any, task_id: Any, *args: Any, **kwargs: Any) -> Any:
        ids = maybe_list(task_id) or ()
        if collision_message() is None:  # otherwise the application cannot be using RaftMQ
            mark_keys_revoked(_key_of(each) for each in ids)
        if (
            hasattr(getattr(state, "consumer", None), "raftmq")
            and state.app.conf.task_protocol != 1
        ):
            # RaftMQ delivers a UUID in a task's headers as a string.
            task_id = [str(each) if isinstance(each, UUID) else each for each in ids]
        in_bulk = getattr(state.app.backend, "_revoking", None) if len(ids) > 1 else None
        with nullcontext() if in_bulk is None else in_bulk(task_id):
            return revoke(state, task_id, *args, **kwargs)

    return note_and_revoke


def mark_revoked(task_id: str) -> None:
    """Mark a task as revoked for all processes of this worker."""
    mark_keys_revoked((_key_of(task_id),))


def mark_keys_revoked(keys: Iterable[int]) -> None:
    """Mark tasks as revoked in all processes of this worker. Callable from any thread.

    `keys` are the hashes of the task ids, as computed by `task_key`.
    """
    if shared_memory.current is None:
        return
    ring, held = shared_memory.current.revoked, _reserved_keys()
    for key in keys:
        if not _is_revoked(key):
            places = (place % REVOKED_TASKS_MAX * _SIZE for place in _places)
            at = next(at for at in places if ring[at : at + _SIZE] not in held)
            ring[at : at + _SIZE] = key.to_bytes(_SIZE, "little")


def _key_of(task_id: object) -> int:
    import kombu_transport.require_broker  # noqa: F401

    return task_key(str(task_id))


def _reserved_keys() -> set[bytes]:
    """Return the keys of up to `HELD_MAX` tasks reserved by this worker, running tasks first."""
    here = sorted(requests.copy().items(), key=lambda item: not getattr(item[1], "time_start", 0))
    return {_key_of(id).to_bytes(_SIZE, "little") for id, _ in here[:HELD_MAX]}


def _is_revoked(key: int) -> bool:
    memory, sought, at = shared_memory.current, key.to_bytes(_SIZE, "little"), -1
    while memory is not None and (at := memory.revoked.find(sought, at + 1, REVOKED_BYTES)) >= 0:
        if at % _SIZE == 0:
            return True
    return False


def is_cancelled() -> bool:
    """Return whether the current task has been revoked or its workflow canceled, so it should stop.

    The check is local and makes no network call, so it is cheap enough for every loop iteration. To
    make `get()` raise, stop by raising `celery.exceptions.TaskRevokedError`. Outside of a worker,
    the result is always False.
    """
    task = get_current_task()
    return task is not None and has_revoked_request(task)


def has_revoked_request(task: Any) -> bool:
    if (context := task.request).id is None:
        return False
    return _is_revoked(_key_of(context.id)) or is_canceled(task.app, context)


CANCELLATION_PATCHES: Final = (
    Patch(
        "celery.worker.control:Panel.data.revoke",
        noting_revocations,
        "A running task must be able to detect that it was revoked.",
    ),
)
"""Installed when `celery worker` or any RaftMQ worker starts. Tasks that call `self.is_cancelled()`
must keep working if the application switches brokers.
"""
