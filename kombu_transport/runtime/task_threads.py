"""Determines whether the current thread works for a task, and so must wait through an outage.

Celery knows a running task only in the thread that it gave the task. In a prefork pool process,
every other thread counts too. The worker's own process also has the main loop and may have a web
server, so a thread counts there only if a task started it, and only while a task is running.
"""

import sys
import threading
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from kombu_transport.runtime.thread_parents import pass_on_parent

_STARTED_BY_TASK: Final = "_raftmq_started_by_task"


class _Process:
    is_in_pool = False  #: whether this is a process of a prefork pool
    gevent_pool: Any = None


def note_pool_process() -> None:
    _Process.is_in_pool = True


def note_pool(pool: Any) -> None:
    """Record the pool of a worker in this process."""
    if type(pool).__module__ == "celery.concurrency.gevent":
        _Process.gevent_pool = pool


def marking_task_threads(start: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `Thread.start`, because a thread has no record of the one that started it."""

    @wraps(start)
    def mark_and_start(thread: threading.Thread, /, *args: Any, **options: Any) -> Any:
        if acts_for_task():
            setattr(thread, _STARTED_BY_TASK, True)
        pass_on_parent(thread)
        return start(thread, *args, **options)

    return mark_and_start


def acts_for_task() -> bool:
    """Return whether the caller is a task that a worker runs, or a thread that works for one."""
    if (worker := sys.modules.get("celery.worker.state")) is None:
        return False
    if _is_in_task():
        return True
    thread = threading.current_thread()
    if _Process.is_in_pool:
        return thread is not threading.main_thread()
    if hasattr(thread, _STARTED_BY_TASK):  # an executor keeps its threads for later tasks
        return bool(worker.active_requests)
    return _Process.gevent_pool is not None and _is_spawned_by_task()


def _is_in_task() -> bool:
    """Search the whole stack, because an eager call hides the task that made it."""
    tasks = getattr(sys.modules["celery._state"], "_task_stack", None)
    return tasks is not None and any(
        not (request.called_directly or request.is_eager)
        for task in tasks.stack
        for request in task.request_stack.stack
    )


def _is_spawned_by_task() -> bool:
    greenlet = sys.modules["gevent"].getcurrent()
    running = getattr(_Process.gevent_pool, "_pool", None) or ()
    while (parent := getattr(greenlet, "spawning_greenlet", None)) is not None:
        if (greenlet := parent()) in running:
            return True
    return False
