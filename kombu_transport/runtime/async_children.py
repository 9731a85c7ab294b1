"""Decides which of a run's asyncio tasks end with it.

`asyncio.run` cancels all of them. On a shared loop, that would also stop the tasks that serve other
runs, such as a pool's maintenance or a cached lookup, only because this run happened to start them.
So the tasks of libraries are left alone, and so are those that the application has stored.

A shielded cleanup is left alone too, until a hard time limit or a termination has to use force.
It may hold a connection of a shared pool, which only its cancellation would free.
"""

import asyncio
import sys
import sysconfig
from collections.abc import Iterable
from contextvars import Context
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

RECHECK_S: Final = 1.0
"""Time after which a task that has outlived its run is checked for references. It then doubles."""

_LIBRARIES: Final = tuple({sysconfig.get_path(each) for each in ("stdlib", "purelib", "platlib")})
_HIDING_TASKS: Final = ("gather", "_AsCompletedIterator.__init__")
"""The functions of asyncio that wrap coroutines in tasks, which their caller cannot store."""

_OWN_REFERENCES: Final = 3
"""Those to a pending task from the loop, from a loop variable here and from `getrefcount`."""


class Children:
    """The asyncio tasks that one run has started."""

    def __init__(self, package: str) -> None:
        self._package = package  #: the task's own, which may be installed beside the libraries
        self._is_hidden: WeakKeyDictionary[asyncio.Task[Any], bool] = WeakKeyDictionary()
        self._cleanups: WeakSet[asyncio.Task[Any]] = WeakSet()

    def add(self, task: asyncio.Task[Any], frame: FrameType | None) -> None:
        """Record a task according to the frame that has created it."""
        is_hidden = False
        while frame is not None and _acts_for_caller(frame):
            if frame.f_code.co_name == "shield":
                self._cleanups.add(task)
                return
            if frame.f_code.co_qualname == "Handle._run":  # as the finalizer of a generator is
                return
            is_hidden |= frame.f_code.co_qualname in _HIDING_TASKS
            frame = frame.f_back
        if frame is not None and not _is_library(frame, self._package):
            self._is_hidden[task] = is_hidden
        elif frame is not None and frame.f_code.co_name == "__aexit__":
            self._cleanups.add(task)

    def pending(self) -> list[asyncio.Task[Any]]:
        """Return the application's unfinished tasks, unless another run is waiting for them."""
        return _unshared(self._is_hidden)

    def cleanups(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished cleanups, with the same exception."""
        return _unshared(self._cleanups)

    def abandoned(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks to which the application has no reference."""
        found = []
        for reference in self._is_hidden.keyrefs():
            if (task := reference()) is None or task.done():
                continue
            if self._is_hidden[task] or sys.getrefcount(task) <= _OWN_REFERENCES:
                found.append(task)
        return found

    def cancel_when_abandoned(self, loop: asyncio.AbstractEventLoop, checks: int = 0) -> None:
        """Cancel each remaining task once a traceback or a call in progress no longer holds it."""
        for task in self.abandoned():
            del self._is_hidden[task]
            task.cancel()
        if not all(each.done() for each in self._is_hidden):
            delay_s = RECHECK_S * 2 ** min(checks, 6)
            loop.call_later(
                delay_s, self.cancel_when_abandoned, loop, checks + 1, context=Context()
            )


def _unshared(tasks: Iterable[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
    def is_shared(task: asyncio.Task[Any]) -> bool:
        waiters = getattr(task, "_asyncio_awaited_by", None) or ()
        return any(_run_of(each) is not _run_of(task) for each in waiters)

    return [each for each in tasks if not (each.done() or is_shared(each))]


def _run_of(task: Any) -> object:
    return getattr(task.get_coro(), "run", None) if isinstance(task, asyncio.Task) else None


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _acts_for_caller(frame: FrameType) -> bool:
    package = _package_of(frame)
    is_group = package == "anyio" and frame.f_code.co_qualname.startswith("TaskGroup.")
    return is_group or package == "asyncio"


def _is_library(frame: FrameType, own_package: str) -> bool:
    package = _package_of(frame)
    if package == own_package:
        return False
    return package == "kombu_transport" or frame.f_code.co_filename.startswith(_LIBRARIES)
