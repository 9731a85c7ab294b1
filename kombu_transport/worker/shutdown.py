"""Lets a Celery worker stop soon after a signal, even if the broker cannot be reached.

    signal while the broker is down      --next failure to connect--> the worker stops
    signal to stop at once               --> the worker starts none of the tasks that have arrived
    signal while a task waits for the    --some attempts--> the task gives up
    cluster to store its result

Celery checks between two events of its loop whether it has to stop. But while the broker is down,
the loop does not run, because Celery sends a worker's heartbeat with endless retries.

A worker that has to stop at once cancels its consumer in the signal handler. With the solo pool the
handler interrupts a task. A message that is handled there would run as a task within that task.
"""

from __future__ import annotations

import sys
import threading

from amqp.exceptions import IrrecoverableConnectionError

from kombu_transport.worker import shared_memory


def note_stop_signal(**_: object) -> None:
    """Set a flag for the processes of the pool, which do not get the signal. This is a receiver of
    `worker_shutting_down`."""
    if shared_memory.current is not None:
        shared_memory.current.stop_flag[0] = 1


def is_told() -> bool:
    """Whether the worker to which this process belongs has to stop."""
    return shared_memory.current is not None and shared_memory.current.stop_flag[0] == 1


class _End:
    """Whether this worker process has begun to stop because of `end_if_told`."""

    has_begun = False


def end_if_told() -> None:
    """Stop this process if it is a worker that has to stop. Call this when the broker cannot be
    reached.

    In the main thread, raise Celery's `WorkerShutdown` or `WorkerTerminate`, which are subclasses
    of SystemExit. Do so only once, because a worker may connect again while it stops. In another
    thread or greenlet, raise an error after which Kombu does not try again, because the main thread
    waits for the heartbeat. Do nothing within a task that publishes.
    """
    state, tasks = sys.modules.get("celery.worker.state"), sys.modules.get("celery._state")
    if state is None or tasks is None or tasks.get_current_worker_task() is not None:
        return
    try:
        state.maybe_shutdown()
    except SystemExit:
        if threading.current_thread() is not threading.main_thread():
            raise IrrecoverableConnectionError("no node answers, and the worker ends") from None
        if not _End.has_begun:
            _End.has_begun = True
            raise


def is_handling_signal() -> bool:
    """Whether a signal handler of Celery's command runs now, in any thread."""
    log = sys.modules.get("celery.utils.log")
    return bool(getattr(log, "_in_sighandler", False))
