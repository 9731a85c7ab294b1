"""Keeps a soft time limit from interrupting the chord or the errbacks of a task that has ended.

Its exception can arrive at any line, where Celery would take it for a failure to send a step. The
step would then be skipped, or run beside the errbacks. A hard time limit still applies.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType

from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler
from celery.canvas import Signature

from kombu_transport.publishing.steps import current_request
from kombu_transport.runtime.thread_parents import HAS_ENDED


@contextmanager
def ignoring_soft_limit() -> Iterator[None]:
    """Ignore the limit of a task whose function has ended, except in an errback that it calls."""
    if not (hasattr(current_request(), HAS_ENDED) and _can_be_interrupted()):
        yield
        return
    try:
        signal.signal(SIG_SOFT_TIMEOUT, _interrupt_errback)
        yield
    finally:
        signal.signal(SIG_SOFT_TIMEOUT, soft_timeout_sighandler)


def _interrupt_errback(number: int, frame: FrameType | None) -> None:
    """Celery calls an errback through its signature. Its task class may push no request."""
    if any(each.f_code is Signature.__call__.__code__ for each, _ in walk_stack(frame)):
        soft_timeout_sighandler(number, frame)


def _can_be_interrupted() -> bool:
    return (
        SIG_SOFT_TIMEOUT is not None
        and signal.getsignal(SIG_SOFT_TIMEOUT) is soft_timeout_sighandler
        and threading.current_thread() is threading.main_thread()
    )
