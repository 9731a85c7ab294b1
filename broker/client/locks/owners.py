"""Assigns lock owner ids (agents) to asyncio tasks, greenlets and threads."""

import itertools
import sys
import threading
from typing import Any
from weakref import WeakKeyDictionary

from broker.system.native_threads import is_patched

FIRST_GENERATED = 1 << 31

_numbers = itertools.count(FIRST_GENERATED)
_known: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


class _Thread(threading.local):
    agent = 0


_thread = _Thread()


def new_agent() -> int:
    """Return a new lock owner id that is unique within the process."""
    return next(_numbers)


def current_agent() -> int:
    """Return the lock owner id of the calling asyncio task, greenlet or thread."""
    who = _task() or _greenlet()
    if who is not None:
        agent = _known.get(who)
        if agent is None:
            agent = _known[who] = new_agent()
        return agent
    if not _thread.agent:
        _thread.agent = new_agent()
    return _thread.agent


def _task() -> Any:
    """Return the asyncio task running in this thread, or None."""
    asyncio = sys.modules.get("asyncio")
    running = getattr(asyncio, "_get_running_loop", None)  # the module may be only partly imported
    if asyncio is None or running is None or running() is None:
        return None
    return asyncio.current_task()


def _greenlet() -> Any:
    """Return the current greenlet if threading is monkey-patched, otherwise None."""
    return sys.modules["greenlet"].getcurrent() if is_patched() else None
