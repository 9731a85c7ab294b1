"""Keeps a soft time limit from interrupting the chord or the errbacks of a task that has ended.

Its exception can arrive at any line, where Celery would take it for a failure to send a step. The
step would then be skipped, or run beside the errbacks. A hard time limit still applies.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler

from kombu_transport.publishing.steps import current_request
from kombu_transport.runtime.thread_parents import HAS_ENDED


@contextmanager
def ignoring_soft_limit() -> Iterator[None]:
    """Ignore the limit of a task whose function has ended, except in an errback that it calls."""
    request = current_request()
    if not (hasattr(request, HAS_ENDED) and _can_be_interrupted()):
        yield
        return

    def interrupt_errback(*args: Any) -> None:
        if current_request() is not request:
            soft_timeout_sighandler(*args)

    try:
        signal.signal(SIG_SOFT_TIMEOUT, interrupt_errback)
        yield
    finally:
        signal.signal(SIG_SOFT_TIMEOUT, soft_timeout_sighandler)


def _can_be_interrupted() -> bool:
    return (
        SIG_SOFT_TIMEOUT is not None
        and signal.getsignal(SIG_SOFT_TIMEOUT) is soft_timeout_sighandler
        and threading.current_thread() is threading.main_thread()
    )
