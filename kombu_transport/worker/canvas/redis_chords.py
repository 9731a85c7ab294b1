"""Makes a chord survive crashes with Celery's Redis result backend.

Since Celery 5.7, that backend ignores a repeated part, and gives the last one a lease on the body.
If its holder dies, a part that is counted again must outlast the lease, or no part is left to send
the body. Earlier versions can neither count a part twice nor tell who sends the body.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final

import celery

from kombu_transport.publishing.chord_sends import Overriding
from kombu_transport.worker.outcome.soft_limits import ignoring_soft_limit
from kombu_transport.worker.outcome.unsent_steps import (
    CAN_RECOUNT,
    MAY_WAIT_FOR_CHORD,
    ChordBlocked,
)
from kombu_transport.worker.step_keys import CALL_PROPERTY, body_steps

RECOUNT_S: Final = 0.5
_HAS_LEASES: Final = celery.VERSION[:2] >= (5, 7)


def counting_until_ended(count: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `RedisBackend.on_chord_part_return`."""

    @wraps(count)
    @ignoring_soft_limit()
    def count_part(self: Any, /, request: Any, *args: Any, **options: Any) -> Any:
        backend = _keeping_chord_if_killed(self) if _HAS_LEASES else self
        while True:
            with body_steps(request.group, request.chord, request):
                counted = count(backend, request, *args, **options)
            if not (_HAS_LEASES and _may_be_repeated(self.app) and _is_stuck(self, request.group)):
                return counted
            if not MAY_WAIT_FOR_CHORD.get():
                raise ChordBlocked(f"another process has claimed chord {request.group}")
            time.sleep(RECOUNT_S)

    if _HAS_LEASES:
        setattr(count_part, CAN_RECOUNT, True)
    return count_part


def _keeping_chord_if_killed(backend: Any) -> Overriding:
    """Celery ends a chord in `finally`, even if a signal has interrupted its body or errbacks."""

    def unless_killed(owner: Any, name: str, /, *args: Any, **options: Any) -> Any:
        return isinstance(sys.exc_info()[1], SystemExit) or getattr(owner, name)(*args, **options)

    client = Overriding(backend.client, delete=partial(unless_killed, backend.client, "delete"))
    clean_up = partial(unless_killed, backend, "_chord_cleanup_script")
    return Overriding(backend, client=client, _chord_cleanup_script=clean_up)


def _may_be_repeated(app: Any) -> bool:
    """Return whether an earlier run of the current call may have counted the part."""
    if not MAY_WAIT_FOR_CHORD.get():
        return True
    if not (task := app.current_task):
        return False
    is_redelivered = (task.request.delivery_info or {}).get("redelivered")
    return bool(is_redelivered) or CALL_PROPERTY in (task.request.properties or ())


def _is_stuck(backend: Any, group_id: str | None) -> bool:
    """Return whether a chord has all of its parts, but has not ended, which deletes its size."""
    if not group_id:
        return False
    parts, size, added = (backend.get_key_for_group(group_id, key) for key in (".j", ".s", ".t"))
    with backend.client.pipeline() as reads:
        count_parts = reads.zcard if backend._chord_zset else reads.llen
        count, size, added = count_parts(parts).get(size).get(added).execute()
    return size is not None and count == int(size) + int(added or 0)
