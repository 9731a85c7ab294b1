"""Keeps a worker from starting a task that was revoked in the broker after its delivery.

`raftmq task revoke` sends no Celery control message. Instead, the broker notifies the client's I/O
thread of the task keys, which works even while a solo worker is busy. Only the main thread may
change Celery's set of revoked IDs, so the keys are kept here until it has matched them to tasks.
"""

import time
from collections import OrderedDict
from collections.abc import Callable
from datetime import date
from datetime import time as time_of_day
from decimal import Decimal
from functools import wraps
from typing import Any, Final
from uuid import UUID

import msgspec
from celery.worker import state as worker_state
from kombu.utils.functional import maybe_list

from broker.wire.queues import task_key
from kombu_transport.runtime import shared_memory
from kombu_transport.runtime.canceled_workflows import forget_canceled
from kombu_transport.worker.cancellation import mark_keys_revoked

_notified: Final[OrderedDict[int, float]] = OrderedDict()
"""Time of each notification by task key, oldest first. Celery's limits for revoked IDs apply."""


def note_revocations(consumer: Any, keys: tuple[int, ...]) -> None:
    """Handle the broker's notification. Runs on the I/O thread."""
    now = time.monotonic()
    for key in keys:
        _notified.pop(key, None)
        _notified[key] = now
    while len(_notified) > worker_state.REVOKES_MAX:
        _notified.popitem(last=False)
    mark_keys_revoked(keys)
    if consumer.hub is not None:
        consumer.hub.call_soon(_adopt_for_reserved_tasks)


def is_revoked(task_id: str) -> bool:
    """Return whether the broker or a control message has revoked a task. Thread-safe."""
    return _is_notified(task_id) or task_id in worker_state.revoked


def adopt_revocation(task_id: str) -> None:
    """Add a task to Celery's revoked IDs if the broker has revoked it. Main thread only."""
    if _is_notified(task_id):
        worker_state.revoked.add(task_id)
        _notified.pop(task_key(task_id), None)


def forget_revocations() -> None:
    """Forget all revoked tasks, once no worker runs in this process."""
    for each in (_notified, worker_state.revoked, worker_state.revoked_stamps):
        each.clear()
    forget_canceled()
    if (memory := shared_memory.current) is not None:
        memory.revoked[: shared_memory.REVOKED_BYTES] = bytes(shared_memory.REVOKED_BYTES)


def matching_received_stamps(revoke: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the control command `revoke_by_stamped_headers`."""

    @wraps(revoke)
    def revoke_both_forms(state: Any, headers: Any, *args: Any, **options: Any) -> Any:
        if isinstance(headers, dict):
            headers = {name: _with_received_forms(stamps) for name, stamps in headers.items()}
        return revoke(state, headers, *args, **options)

    return revoke_both_forms


def _with_received_forms(stamps: Any) -> Any:
    """Add the string that a producer before 0.6.0 sends for each stamp such as a UUID."""
    given = maybe_list(stamps) or ()
    converted = [each for each in given if isinstance(each, UUID | Decimal | date | time_of_day)]
    return [*given, *msgspec.to_builtins(converted)] if converted else stamps


def _is_notified(task_id: str) -> bool:
    at = _notified.get(task_key(str(task_id))) if _notified else None
    return at is not None and time.monotonic() - at < worker_state.REVOKE_EXPIRES


def _adopt_for_reserved_tasks() -> None:
    """Make the revocations visible to `celery inspect revoked` before the tasks are discarded."""
    for task_id in worker_state.requests.copy():
        adopt_revocation(task_id)
