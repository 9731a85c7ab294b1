"""Makes a running task the parent of the tasks that its threads send.

Celery knows the parent only in the task's own thread, so other threads would start new workflows.
A thread inherits the task that started it, and a call in an executor the task that submitted it.
Both last only while that task runs, because the thread may go on to serve others. A task in the
context takes precedence, because pools such as AnyIO's pass on the context of each call.

Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final

HAS_ENDED: Final = "raftmq_has_ended"
"""The request attribute that is set when the task's function has returned or raised."""

HOLDS: Final[ContextVar[tuple[Any, ...]]] = ContextVar("raftmq_holds", default=())
"""The calls of singleton tasks that this context is in. Threads inherit them too."""

RUNNING: Final[ContextVar[weakref.ref[Any] | None]] = ContextVar("raftmq_running", default=None)
"""The request of the task from whose function this context descends."""

_INHERITED_HOLDS: Final = "_raftmq_holds"
_PARENT: Final = "_raftmq_parent"  #: a thread's weak reference to a request, or None
_SERVES_TASKS: Final = "_raftmq_serves_tasks"


class _Process:
    has_parents = False  #: spares other processes the lookup, which can create a dummy thread


def pass_on_parent(thread: threading.Thread, /) -> None:
    """Let a thread that is about to start inherit the caller's task."""
    if getattr(thread, "_context", None) is not None:  # its starter has chosen what it inherits
        return
    if (parent := _reference()) is not None:
        setattr(thread, _PARENT, parent)
    if holds := current_holds():
        _Process.has_parents = True
        setattr(thread, _INHERITED_HOLDS, holds)


def current_holds() -> tuple[Any, ...]:
    """Return `HOLDS`, or else its value where this thread's work was started."""
    if (holds := HOLDS.get()) or not _Process.has_parents or RUNNING.get() is not None:
        return holds
    return getattr(threading.current_thread(), _INHERITED_HOLDS, ())


def forget_parent() -> None:
    """Keep the calling thread, which serves many tasks, from acting for the one that started it."""
    setattr(threading.current_thread(), _PARENT, None)
    setattr(threading.current_thread(), _INHERITED_HOLDS, ())


def submitting_with_parent(submit: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `ThreadPoolExecutor.submit`, because tasks can share an executor's threads."""

    @wraps(submit)
    def submit_with_parent(executor: Any, call: Any, /, *args: Any, **options: Any) -> Any:
        parent = _reference()
        is_affected = parent is not None or current_holds() or hasattr(executor, _SERVES_TASKS)
        if is_affected and not _pickles_calls(executor):
            setattr(executor, _SERVES_TASKS, True)
            call = with_parent(call)
        return submit(executor, call, *args, **options)

    return submit_with_parent


def with_parent(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a call so that the thread which runs it acts for the caller's task."""
    return partial(_call_with_parent, _reference(), current_holds(), call)


def _pickles_calls(executor: Any) -> bool:
    return any(kind.__name__ == "InterpreterPoolExecutor" for kind in type(executor).__mro__)


def _call_with_parent(
    parent: Any, holds: object, call: Callable[..., Any], /, *args: Any, **options: Any
) -> Any:
    setattr(threading.current_thread(), _PARENT, parent)
    setattr(threading.current_thread(), _INHERITED_HOLDS, holds)
    with RUNNING.set(None):  # the thread may have inherited its starter's context
        return call(*args, **options)


def add_inherited_parent(options: dict[str, Any]) -> None:
    """Add the IDs that Celery would add in the task's own thread to the options of `send_task`."""
    if (request := _inherited_request()) and _own_request() is None:
        options["root_id"] = options.get("root_id") or request.root_id or request.id
        options["parent_id"] = options.get("parent_id") or request.id


def _reference() -> weakref.ref[Any] | None:
    if (request := _own_request() or _inherited_request()) is None:
        return None
    _Process.has_parents = True
    return weakref.ref(request)  # a thread must not keep the task's arguments


def _own_request() -> Any:
    task = sys.modules["celery._state"].get_current_worker_task()  # Celery is optional
    return None if task is None else task.request


def _inherited_request() -> Any:
    parent = RUNNING.get() or (
        _Process.has_parents and getattr(threading.current_thread(), _PARENT, None)
    )
    request = parent() if parent else None
    return None if hasattr(request, HAS_ENDED) else request
