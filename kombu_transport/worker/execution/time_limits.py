"""Postpones the prefork pool's time limits while the worker cannot reach the broker.

A task that has returned still counts as running while it waits to store its result, and while the
main process is too blocked to read its outcome.
"""

import time
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from kombu.asynchronous import get_event_loop

from kombu_transport.reconnection import Reconnection

RECOVERY_S: Final = 10.0
"""Time after an interruption in which pool processes can reconnect and report."""

RECHECK_S: Final = 1.0


def postponing_in_outage(on_timeout: Callable[..., None], _: object) -> Callable[..., None]:
    @wraps(on_timeout)
    def enforce(pool: Any, job: int, *args: Any, **options: Any) -> None:
        hub = get_event_loop()
        if hub is None or time.monotonic() - Reconnection.worker_interrupted_at > RECOVERY_S:
            on_timeout(pool, job, *args, **options)
        else:
            pool._tref_for_id[job] = hub.call_later(
                RECHECK_S, lambda: enforce(pool, job, *args, **options)
            )

    return enforce
