"""Frees the slot of a stopped async task whose thread cannot be interrupted.

Such a thread waits for a plain lock or in C code, with Celery's tracer still on its stack. The
worker treats it as the prefork pool treats a process that it has killed: it reports the outcome
itself, and starts a replacement. If the call ever returns, its thread unwinds and exits.
"""

import logging
import sys
from concurrent.futures import thread as thread_pool
from queue import SimpleQueue
from typing import Any, Final

from billiard.exceptions import WorkerLostError

from broker.system.background import reporting_failure
from kombu_transport.runtime.async_runs import AsyncRun, run_of
from kombu_transport.worker.execution import runs
from kombu_transport.worker.finalizing.callback_context import exception_info
from kombu_transport.worker.monitoring.report import active_requests

logger = logging.getLogger(__name__)

STUCK_MAX: Final = 1000
"""Maximum number of replaced threads that are still stuck. Further tasks keep their slots."""


def replace_thread(run: AsyncRun) -> bool:
    """End a run's request and replace its thread, which must stay in the run meanwhile.

    Returns False if that is impossible, as in the solo pool or with another broker.
    """
    request = next((each for each in active_requests() if run_of(each.message) is run), None)
    if request is None or getattr(request.message, "lifecycle", None) is None:
        return False
    if not _replace_in_pool(run.thread, request.message.lifecycle.consumer.pool.limit):
        return False
    logger.error(
        "Task %s[%s] is stuck in a blocking call that cannot be interrupted. Its thread was "
        "replaced, and keeps the task's locks and connections until the call returns",
        *(request.name, request.id),
    )
    with reporting_failure("outcome of a stuck task"):
        if run.is_terminated:
            runs.on_pool_result(request, exception_info(WorkerLostError("It was terminated.")))
        else:
            runs.on_pool_timeout(request, request.on_timeout, False, run.limit_s)
    return True


def _replace_in_pool(thread: int, size: int) -> bool:
    """`ThreadPoolExecutor` cannot retire one thread, so give that thread's loop an empty queue."""
    frame: Any = sys._current_frames().get(thread)
    while frame is not None and frame.f_code is not thread_pool._worker.__code__:
        frame = frame.f_back
    if frame is None or (executor := frame.f_locals["executor_reference"]()) is None:
        return False
    with executor._shutdown_lock:
        if sum(each.is_alive() for each in executor._threads) >= size + STUCK_MAX:
            return False
        ended: SimpleQueue[None] = SimpleQueue()
        ended.put(None)
        frame.f_locals.update({"work_queue": ended, "executor_reference": lambda: None})
        executor._max_workers += 1
        count = len(executor._threads)
        while len(executor._threads) == count and not executor._shutdown:
            executor._adjust_thread_count()  # it starts none while it counts an idle one
    return True
