"""Keeps a soft time limit from interrupting the chord or the errbacks of a task that has ended.

Its exception can arrive at any line, where Celery would take it for a failure to send a step. The
step would then be skipped, or run beside the errbacks. A hard time limit still applies.

After the tracer, it would interrupt the pool's report of the result, which loses that report or
corrupts its pipe. The message would then stay in flight, or the worker would crash.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from traceback import walk_stack
from types import FrameType

from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler
from celery.canvas import Signature

from kombu_transport.publishing.steps import current_request
from kombu_transport.runtime.thread_parents import HAS_ENDED


@cache
def confine_soft_limit(pid: int) -> None:
    """Let the limit interrupt only the tracer of this pool process. Later calls do nothing."""
    if _can_be_interrupted():
        signal.signal(SIG_SOFT_TIMEOUT, _interrupt_tracer)


def _interrupt_tracer(number: int, frame: FrameType | None) -> None:
    """A task can run other greenlets, whose stacks show neither the pool nor the tracer."""
    modules = {each.f_globals.get("__name__") for each, _ in walk_stack(frame)}
    if "celery.app.trace" in modules or "billiard.pool" not in modules:
        soft_timeout_sighandler(number, frame)


@contextmanager
def ignoring_soft_limit() -> Iterator[None]:
    """Ignore the limit of a task whose function has ended, except in an errback that it calls."""
    if not (hasattr(current_request(), HAS_ENDED) and _can_be_interrupted()):
        yield
        return
    handler = signal.getsignal(SIG_SOFT_TIMEOUT)
    try:
        signal.signal(SIG_SOFT_TIMEOUT, _interrupt_errback)
        yield
    finally:
        signal.signal(SIG_SOFT_TIMEOUT, handler)


def _interrupt_errback(number: int, frame: FrameType | None) -> None:
    """Celery calls an errback through its signature. Its task class may push no request."""
    if any(each.f_code is Signature.__call__.__code__ for each, _ in walk_stack(frame)):
        soft_timeout_sighandler(number, frame)


def _can_be_interrupted() -> bool:
    return (
        SIG_SOFT_TIMEOUT is not None
        and signal.getsignal(SIG_SOFT_TIMEOUT) in (soft_timeout_sighandler, _interrupt_tracer)
        and threading.current_thread() is threading.main_thread()
    )
