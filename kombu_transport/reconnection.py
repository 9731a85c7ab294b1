"""Decides how long a Kombu connection tries to resume its session.

Giving up turns an interruption into a lost session, whose tasks fail or run again. A worker
therefore never gives up by itself, and its requests wait instead of timing out, because Celery and
Kombu abandon a connection after any error.
"""

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import Any, Final

from kombu_transport.runtime.shutdown import is_stopping
lazy from broker.client.session.proven_logins import current_rejection
lazy from broker.client.session.waiting import TIME_LEFT

logger = logging.getLogger(__name__)

WORKER_MARK: Final = "raftmq_is_worker"
"""The attribute of the `kombu.Connection` objects that a worker's consumer depends on."""

FOLLOWING_WORKER: Final = ContextVar("raftmq_following_worker", default="")
"""The name of the worker that is opening the connection on which it follows cancellations."""

POLL_S: Final = 0.25
"""Interval at which a waiting caller checks whether it should stop."""

WARN_AFTER_S: Final = 5.0
WARN_INTERVAL_S: Final = 30.0

FAILOVER_S: Final = 1.0
"""A disconnection that is shorter than this does not count as an interruption."""


class Reconnection:
    """The `keeps_reconnecting` function of one connection's client."""

    worker_interrupted_at = -inf  #: when this process's worker was last disconnected
    warned_at = -inf
    warned_of_login = False  #: whether the last warning was about a rejected login

    def __init__(self, *, is_worker: bool = False, is_limited: bool = False) -> None:
        """`is_limited` means that the application has set `reconnect_timeout`."""
        self.is_worker, self._is_limited = is_worker, is_limited
        self.holds_s = 0.0  #: how long deliveries or pipelined publishes depend on the session
        self.needed_at = -inf  #: when a caller last waited for a task's confirm

    def __call__(self, disconnected_s: float) -> bool:
        now = time.monotonic()
        if self.is_worker and disconnected_s > FAILOVER_S:
            Reconnection.worker_interrupted_at = now
        if now - self.needed_at < 4 * POLL_S:
            return True
        if self._is_limited:
            return False
        if not self.is_worker:
            return disconnected_s < self.holds_s
        # A warm shutdown can take as long as the tasks that it waits for.
        return not is_stopping() or bool(sys.modules["celery.worker.state"].active_requests)


def wait_until_stopping(began: float, timeout: float) -> float:
    """Return the `TIME_LEFT` of a request whose timeout applies only while the worker stops."""
    waited_s = time.monotonic() - began
    if waited_s >= timeout and is_stopping():
        return 0.0
    if waited_s >= WARN_AFTER_S:
        warn_of_outage()
    return POLL_S


@contextmanager
def waiting_until_stopping(timeout: float) -> Iterator[None]:
    """Apply `wait_until_stopping` to the requests in the block."""
    with TIME_LEFT.set(partial(wait_until_stopping, time.monotonic(), timeout)):
        yield


def log_recovery() -> None:
    """Report the end of an outage that was logged."""
    if -inf < Reconnection.warned_at <= Reconnection.worker_interrupted_at:
        Reconnection.warned_at = -inf
        logger.warning("the broker is reachable again")


def warn_of_outage() -> None:
    now, rejection = time.monotonic(), current_rejection()
    is_news = rejection and not Reconnection.warned_of_login
    if now - Reconnection.warned_at < WARN_INTERVAL_S and not is_news:
        return
    Reconnection.warned_at, Reconnection.warned_of_login = now, bool(rejection)
    if rejection:
        logger.error("cannot log in to the broker again, retrying: %s", rejection)
    else:
        logger.warning("the broker is still unreachable; waiting for it to return")


def marking_connections(ensure_connected: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the method through which a worker's consumer opens each of its connections."""

    def mark_and_connect(connection: Any, *args: Any, **options: Any) -> Any:
        setattr(connection, WORKER_MARK, True)
        return ensure_connected(connection, *args, **options)

    return mark_and_connect
