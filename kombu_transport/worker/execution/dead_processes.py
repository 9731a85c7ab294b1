"""Keeps the prefork pool from resending a task that a dead process had already started."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any


def reading_last_messages(on_partial_read: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap the method that resends an unaccepted job, so that it sees a pending acceptance.

    The pool reads the messages of the processes that it has found dead, but not those of one that
    dies while it handles their tasks. A resent job would bypass the checks for a redelivery.
    """

    @wraps(on_partial_read)
    def read_first(pool: Any, job: Any, proc: Any, *args: Any, **options: Any) -> None:
        pool.process_flush_queues(proc)
        on_partial_read(pool, job, proc, *args, **options)

    return read_first
