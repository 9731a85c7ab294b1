"""Threads and locks of the operating system, also in programs that use gevent or eventlet.

Both libraries replace what `threading` and `_thread` have, and keep the originals.
"""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any


def green_library() -> str:
    """Return which library has replaced threads by greenlets: "gevent", "eventlet" or ""."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        return "gevent"
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        return "eventlet"
    return ""


def is_patched() -> bool:
    """Return whether greenlets have replaced threads."""
    return green_library() != ""


def start_thread(run: Callable[[], None], name: str) -> None:
    """Call `run` in a new thread that does not keep the process alive.

    Raise RuntimeError if no thread can start, for example at the end of the process.
    """
    if is_patched():
        _original("start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()


def lock() -> Any:
    """Return a lock between threads. Code that holds it must not switch to another greenlet."""
    return _original("allocate_lock")()


def reentrant_lock() -> AbstractContextManager[Any]:
    """Return a lock like `lock`, which the thread that holds it may acquire again."""
    return _original("RLock")()  # type: ignore[no-any-return]


def _original(name: str) -> Any:
    """Return what Python itself has in `_thread` under this name."""
    match green_library():
        case "gevent":
            return sys.modules["gevent.monkey"].get_original("_thread", name)
        case "eventlet":
            return getattr(sys.modules["eventlet.patcher"].original("_thread"), name)
        case _:
            return getattr(_thread, name)
