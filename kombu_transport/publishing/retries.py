"""Repeats the publish of follow-up messages while the broker cannot accept them.

    the broker cannot be reached     repeat for as long as a task waits for its result to be stored
    a node is critically full        repeat for `SPACE_WAIT_S`

`worker.follow_ups` defines follow-up messages. This module repeats single messages. So if
the first tasks of a group are confirmed, they are not sent again.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TypeVar

from kombu.exceptions import OperationalError

from kombu_transport.errors import ResultsUnavailable, StorageFull
from kombu_transport.results.retry_policy import SpaceWait, pause_s

IS_FOLLOW_UP: ContextVar[bool] = ContextVar("raftmq_follows", default=False)
"""Whether the caller sends follow-up messages of a task."""

T = TypeVar("T")


def publish_with_retries(app: Any, producer: Any, send: Callable[[], T]) -> T:
    """Return `send()`, which publishes one message through the producer, or only connects it. For
    follow-up messages, repeat the call until it succeeds or the retry policy ends."""
    if not IS_FOLLOW_UP.get():
        return send()
    connection, lost = producer.connection, 0
    wait = SpaceWait("the next message of a task")
    while True:
        try:
            return send()
        except StorageFull as error:
            if not wait.pause(error):
                raise
            lost = 0
        except temporary_errors(app) as error:
            lost += 1
            time.sleep(_pause_s(app, error, lost))
        if connection is not None:
            producer.revive(connection)


def temporary_errors(app: Any) -> tuple[type[Exception], ...]:
    """Return the errors after which the same publish may succeed later."""
    with app.connection_for_write() as connection:  # this does not connect
        return (
            OperationalError,
            *connection.recoverable_connection_errors,
            *connection.recoverable_channel_errors,
        )


def _pause_s(app: Any, error: Exception, lost: int) -> float:
    """Return the seconds until the next attempt. Raise the error if the policy allows no more."""
    try:
        backend = app.backend
        endless = not getattr(backend, "has_own_limit", True)
        return pause_s(backend.retry_policy, error, lost, "the broker", endless=endless)
    except ResultsUnavailable:
        raise error from None
