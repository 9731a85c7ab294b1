"""Provides native threads and locks, even in applications that use gevent or eventlet.

Both libraries monkey-patch `threading` and `_thread` but keep the originals available.
"""

import _thread
import os
import re
import signal
import sys
import threading
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, ClassVar, Final

from broker.system.background import daemon_thread, reporting_failure, supervised


def green_library() -> str:
    """Return the library that has monkey-patched threading: "gevent", "eventlet" or ""."""
    # A module lacks its function while another thread is still importing it.
    by_gevent = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    if by_gevent is not None and by_gevent("threading"):
        return "gevent"
    by_eventlet = getattr(sys.modules.get("eventlet.patcher"), "is_monkey_patched", None)
    if by_eventlet is not None and by_eventlet("thread"):
        return "eventlet"
    return ""


def is_patched() -> bool:
    """Return whether threading has been monkey-patched to use greenlets."""
    return green_library() != ""


def start_thread(run: Callable[[], None], name: str) -> None:
    """Call `run` in a new native daemon thread, and report the error if it fails.

    `name` must start with "raftmq", which tells RaftMQ's threads from the application's.
    Raise RuntimeError if the thread cannot be started, for example during interpreter shutdown.
    """
    _Forks.has_threads = True
    if is_patched():
        _original("start_new_thread")(supervised(run, name), ())
    else:
        daemon_thread(run, name).start()


def after_fork(reset: Callable[[], None]) -> None:
    """Call `reset` in every forked child, which inherits its parent's state but not its threads.

    Signals are blocked meanwhile, so `reset` must not wait or start a thread. To end the child,
    raise `SystemExit`.
    """
    _Forks.resets.append(reset)


class _Forks:
    resets: ClassVar[list[Callable[[], None]]] = []
    reset_pid = os.getpid()  #: the process that the module-level state belongs to
    #: one item per fork in progress, since a child in a new PID namespace can have the same ID
    begun: ClassVar[list[None]] = []
    signals = signal.valid_signals()
    has_threads = False  #: stays set, because libzmq's threads outlive their sessions


_FORK_WARNING: Final = r"This process \(pid=\d+\) is multi-threaded, use of fork"


def _filter_fork_warning() -> None:
    """Keep Python's warning about a fork with threads for the application's own threads.

    RaftMQ resets the state of its threads in the child, and as an error, the warning would stop a
    worker that replaces a process. This runs before each fork, because filters can be replaced.
    """
    # With gevent or eventlet, `threading` lists greenlets.
    are_own = [] if is_patched() else [t.name.startswith("raftmq") for t in threading.enumerate()]
    if not (_Forks.has_threads or any(are_own)):
        return
    ignore = ("ignore", re.compile(_FORK_WARNING, re.IGNORECASE), DeprecationWarning, None, 0)
    if are_own.count(False) > 1:
        with suppress(ValueError):
            warnings.filters.remove(ignore)  # type: ignore[attr-defined]  # a list
    elif ignore not in warnings.filters[:1]:  # each change makes Python repeat other warnings
        warnings.filterwarnings("ignore", _FORK_WARNING, DeprecationWarning)


def _reset_child() -> None:
    """Run all resets, and exit if a signal handler raises an exception.

    Python ignores the exceptions of a fork handler, so the signal would be lost. Raising one from
    `os.fork` instead would make the child run its parent's cleanup code.
    """
    try:
        if _Forks.reset_pid == os.getpid() and not _Forks.begun:
            return
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _Forks.signals)
        for reset in _Forks.resets:
            with reporting_failure("reset after fork"):
                reset()
        _Forks.reset_pid = os.getpid()
        _Forks.begun.clear()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    except SystemExit as stop:
        os._exit(stop.code if isinstance(stop.code, int) else int(stop.code is not None))
    except BaseException:  # noqa: BLE001  from any signal handler
        os._exit(1)


if sys.platform != "win32":
    os.register_at_fork(before=partial(_Forks.begun.append, None), after_in_parent=_Forks.begun.pop)
    os.register_at_fork(before=_filter_fork_warning)
    # A signal that is already pending aborts the first call before it reaches its `try`.
    os.register_at_fork(after_in_child=_reset_child)
    os.register_at_fork(after_in_child=_reset_child)


def lock() -> Any:
    """Return a native lock. Code that holds it must not switch to another greenlet."""
    return _original("allocate_lock")()


def reentrant_lock() -> AbstractContextManager[Any]:
    """Return a native reentrant lock, with the same restriction as `lock`."""
    return _original("RLock")()  # type: ignore[no-any-return]


def thread_ids() -> tuple[int, int]:
    """Return the IDs that Python and the kernel use for the calling native thread."""
    return _original("get_ident")(), _original("get_native_id")()


def _original(name: str) -> Any:
    """Return the unpatched attribute `name` of the `_thread` module."""
    match green_library():
        case "gevent":
            return sys.modules["gevent.monkey"].get_original("_thread", name)
        case "eventlet":
            return getattr(sys.modules["eventlet.patcher"].original("_thread"), name)
        case _:
            return getattr(_thread, name)
