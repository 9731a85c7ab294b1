"""Suggests batching, once per process, to an application that calls `delay()` in a long loop.

A high rate does not prove a loop, because a busy server has one too. So the caller's stack frame is
sampled, and two samples must find the same invocation of the same function.
"""

import inspect
import logging
import threading
import time
from types import FrameType
from typing import Final

from kombu_transport.publishing.stream import BLOCK

logger = logging.getLogger(__name__)

CALLS_PER_SAMPLE: Final = 500
SAMPLE_GAP_S_MAX: Final = 15.0
"""A slower loop spends most of its time on other work, and would gain little."""

_SENDERS: Final = frozenset({"delay", "apply_async", "send_task"})
_LIBRARIES: Final = frozenset({"celery", "kombu", "kombu_transport", "broker"})  # the demo loops


class _ThreadCalls(threading.local):
    count = 0
    sampled_at = 0.0


_calls = _ThreadCalls()
_logged = threading.Lock()  # acquired once, and never released


def count_single_publish() -> None:
    """Count a publish that waits for its own confirm."""
    _calls.count += 1
    if _calls.count % CALLS_PER_SAMPLE or _logged.locked() or BLOCK.get() is not None:
        return
    previous, _calls.sampled_at = _calls.sampled_at, time.monotonic()
    if (caller := _find_caller()) is None:
        return
    is_fast = _calls.sampled_at - previous < SAMPLE_GAP_S_MAX
    if caller.f_trace is None:  # or else a debugger uses it
        caller.f_trace = _sampled
    elif caller.f_trace is _sampled and is_fast and _logged.acquire(blocking=False):
        logger.warning(
            "%s:%d sends many tasks in a loop, and each call waits until its task is on disk. To "
            "wait only once, use `with raftmq.publish_together():` or a Celery `group`.",
            caller.f_code.co_filename,
            caller.f_lineno,
        )


def _sampled(*_: object) -> None:
    """Mark a frame, as its trace function, without turning tracing on.

    A frame has no weak references, its ID is reused, and keeping it would keep its variables alive.
    """


def _find_caller() -> FrameType | None:
    """Return the application's frame that sends one task, or None if Celery or RaftMQ sends it."""
    frame = inspect.currentframe()
    callee = ""
    while frame is not None and callee != "apply_in_batch":  # which sends a group
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _LIBRARIES and frame.f_code.co_name not in _SENDERS:
            return frame if callee in _SENDERS else None
        callee, frame = frame.f_code.co_name, frame.f_back
    return None
