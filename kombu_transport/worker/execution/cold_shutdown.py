"""Makes a cold or soft shutdown stop only the tasks that are still running.

Celery carries out the whole shutdown in its signal handler: it sleeps for the soft timeout, kills
the tasks that it believes to be running, and reads the pool's last messages. Meanwhile, the code
that the signal has interrupted is suspended, and nothing reads the results of the prefork pool. A
process whose result exceeds its pipe, as a failure's traceback can, is then killed in the middle of
the message, and Celery waits forever for the rest.
"""

import _thread
import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from inspect import isgenerator
from typing import Any, Final
from weakref import WeakSet

from billiard.pool import TERMINATE
from celery.concurrency import prefork, solo
from celery.worker import state as worker_state
from kombu.common import ignore_errors
from kombu.utils.compat import detect_environment

from broker.system.background import supervised
from kombu_transport.runtime.run_states import Event
from kombu_transport.runtime.shutdown import skip_greenlet_cleanup, wait_readable
from kombu_transport.worker.settlement import report

logger = logging.getLogger(__name__)

LOOP_WAIT_S: Final = 1.0
"""Time after which a cold shutdown interrupts an event loop that an outage or a task blocks."""
POLL_S: Final = 0.02
_JOB: Final = "raftmq-cold-shutdown"

_waiting_worker: Final[ContextVar[Any]] = ContextVar("raftmq_waiting_worker", default=None)
_unread: Final[WeakSet[Any]] = WeakSet()  #: the pool processes whose pipes have been given up


# --- the signal ---------------------------------------------------------------------------


def defer_cold_signals(worker: Any) -> None:
    """Have the event loop call Celery's handlers for a cold shutdown. Idempotent."""
    if sys.platform == "win32":
        return
    for number in (signal.SIGQUIT, signal.SIGTERM):  # the second with `REMAP_SIGTERM`
        handler = signal.getsignal(number)
        if callable(handler) and getattr(handler, "__name__", "") == "worker_Cold":
            with suppress(ValueError):  # this worker runs in another thread
                signal.signal(number, _DeferredHandler(worker, handler))


class _DeferredHandler:
    """Calls a signal's handler between two callbacks of the event loop, which then holds no lock
    and no half-read message. A second signal calls it immediately.

    With gevent or eventlet it gets its own greenlet, because their loops cannot wait for anything.
    """

    def __init__(self, worker: Any, handler: Callable[..., Any]) -> None:
        self._worker, self._handler, self._pid = worker, handler, os.getpid()
        self._is_green = detect_environment() != "default"
        self._is_pending = self._has_run = False

    def __call__(self, number: int, _frame: object) -> None:
        hub = getattr(self._worker, "hub", None)
        if self._is_green and not self._is_pending:
            self._is_pending = True
            _spawn(partial(self._run, number))
        elif hub is None or self._is_pending or worker_state.should_stop is not None:
            self._run(number)
        elif os.getpid() == self._pid:  # a new pool process has yet to reset its handlers
            self._is_pending = True
            # The interrupted code may hold a lock that `call_soon` or `threading` needs.
            _thread.start_new_thread(supervised(partial(self._schedule, hub, number), _JOB), ())

    def _schedule(self, hub: Any, number: int) -> None:
        hub.call_soon(self._run, number)
        deadline = time.monotonic() + self._worker.app.conf.worker_soft_shutdown_timeout
        time.sleep(LOOP_WAIT_S)
        # The solo pool's task blocks the loop, and could not continue during the handler.
        while _is_solo(self._worker) and worker_state.active_requests:
            if time.monotonic() >= deadline:
                break
            time.sleep(POLL_S)
        if _is_solo(self._worker) and not worker_state.active_requests:
            time.sleep(LOOP_WAIT_S)
        if not self._has_run:
            os.kill(self._pid, number)

    def _run(self, number: int) -> None:
        if not self._has_run:
            self._has_run = True
            self._handler(number, None)


def _is_solo(worker: Any) -> bool:
    return isinstance(worker.pool, solo.TaskPool)


def _spawn(function: Callable[[], None]) -> None:
    if detect_environment() == "gevent":
        gevent = sys.modules["gevent"]
        gevent.get_hub().loop.run_callback_threadsafe(gevent.spawn_raw, supervised(function, _JOB))
    else:
        sys.modules["eventlet"].spawn_n(supervised(function, _JOB))


# --- the soft timeout ---------------------------------------------------------------------


def settling_ended_tasks(wait: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap `wait_for_soft_shutdown`, after which Celery kills the tasks that seem to be running."""

    @wraps(wait)
    def settle_and_wait(worker: Any, *args: Any, **options: Any) -> None:
        skip_greenlet_cleanup()  # `worker_shutting_down` is sent only after the pool has stopped
        _return_unstarted(worker.consumer)
        _settle_ended(worker, 0)
        with _waiting_worker.set(worker):
            wait(worker, *args, **options)

    return settle_and_wait


def _return_unstarted(consumer: Any) -> None:
    """Stop consuming, because a task that starts now would be the likeliest to be killed."""
    if not hasattr(consumer, "raftmq"):
        return
    if consumer.task_consumer:
        ignore_errors(consumer, consumer.task_consumer.cancel)
    consumer.raftmq.gate.close()
    if consumer.raftmq.runs_in_process:
        for request in tuple(worker_state.reserved_requests):
            is_tracked = getattr(request.message, "lifecycle", None) is not None
            if is_tracked and report(request.message, Event.WITHDRAW):
                worker_state.task_ready(request)


def waking_for_results(sleep: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap the `sleep` of a soft shutdown, which then also ends with the last running task."""

    def sleep_while_busy(seconds: float, *args: Any, **options: Any) -> None:
        if (worker := _waiting_worker.get()) is None:
            return sleep(seconds, *args, **options)
        deadline = time.monotonic() + seconds
        waits_if_idle = worker.app.conf.worker_enable_soft_shutdown_on_idle
        while time.monotonic() < deadline and (waits_if_idle or _is_busy(worker)):
            if not _settle_ended(worker, POLL_S):
                sleep(POLL_S)
        return None

    return sleep_while_busy


def _process_pool(worker: Any) -> Any:
    """Return the pool whose results the event loop reads, or None."""
    pool = getattr(worker.pool, "_pool", None)
    return pool if getattr(getattr(pool, "_result_handler", None), "_hub", None) else None


def _is_busy(worker: Any) -> bool:
    pool = _process_pool(worker)
    jobs = () if pool is None else tuple(pool._cache.values())
    starting = (job._write_to for job in jobs if not job._accepted and job._write_to is not None)
    is_running = bool(worker_state.active_requests) and not _is_solo(worker)  # it has had its time
    return is_running or any(each._is_alive() for each in starting)


def _settle_ended(worker: Any, timeout_s: float) -> bool:
    """Handle the pool's messages and acknowledgments. Return False if it has no pipes to poll."""
    if (pool := _process_pool(worker)) is not None:
        handler = pool._result_handler
        pipes, readers = dict(handler.fileno_to_outq), handler._hub.readers
        while ready := wait_readable([fd for fd in pipes if fd in readers], timeout_s):
            timeout_s = 0
            for fd in ready:
                if not _read_message(handler, fd, pipes[fd]):
                    del pipes[fd]
    if (hub := getattr(worker, "hub", None)) is not None and not hub._ready_lock.locked():
        prefork._run_ready_callbacks(hub)
    return pool is not None


# --- the pool's last messages -------------------------------------------------------------


def _read_message(handler: Any, fd: int, process: Any) -> bool:
    """Read one message from a readable pipe. Return False if its writer never completes it."""
    hub = handler._hub
    if not isgenerator(hub.readers.get(fd, (None,))[0]):  # else the event loop has read a part
        hub.add_reader(fd, handler._recv_message(hub.add_reader, fd, handler.on_state_change))
    try:
        is_broken = handler._finish_partial_read(fd, process)
    except Exception:  # the process's last message has completed one that a signal interrupted
        logger.exception("Cannot read a message of %r", process)
        is_broken = True
    if is_broken:
        hub.remove_reader(fd)
        _unread.add(process)
    return not is_broken


def flushing_without_blocking(flush: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `ResultHandler._flush_outqueue`, which also sleeps for 0.5 s for each idle process."""

    @wraps(flush)
    def read_if_ready(
        self: Any, fd: int, remove: Any, processes: Any, *args: Any, **options: Any
    ) -> Any:
        if self._hub is None or fd not in processes:
            return flush(self, fd, remove, processes, *args, **options)
        process = processes[fd]
        if process.outq._reader.closed:  # the pool has read and closed the pipe of a dead process
            return remove(fd)
        if process.outq._reader.poll(POLL_S / len(processes)):
            return None if _read_message(self, fd, process) else remove(fd)
        return None

    return read_if_ready


def returning_unaccepted(join: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap `AsynPool.join`. A process reports each task before it runs it, so once all have exited,
    the other tasks have not started, even if they were sent to one, unless a report is unread.
    """

    @wraps(join)
    def join_and_return(pool: Any, *args: Any, **options: Any) -> None:
        join(pool, *args, **options)
        for job in () if pool._state == TERMINATE else tuple(pool._cache.values()):
            message: Any = getattr(getattr(job._accept_callback, "__self__", None), "message", None)
            may_have_started = job._accepted or job.ready() or job._write_to in _unread
            if not may_have_started and getattr(message, "lifecycle", None) is not None:
                report(message, Event.WITHDRAW)

    return join_and_return
