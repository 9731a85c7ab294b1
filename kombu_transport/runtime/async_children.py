"""Decides which of a run's asyncio tasks end with it.

`asyncio.run` cancels all of them. On a shared loop, that would also stop the tasks that serve other
runs, such as a pool's maintenance or a cached lookup, only because this run happened to start them.
So the tasks of libraries are left alone, and so are those that the application has stored.

A shielded cleanup is left alone too, until a hard time limit or a termination has to use force.
It may hold a connection of a shared pool, which only its cancellation would free.
"""

import asyncio
import logging
import sys
import sysconfig
from contextvars import Context
from enum import Enum, auto
from functools import lru_cache
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

logger = logging.getLogger(__name__)

RECHECK_S: Final = 1.0
"""Time after which a task that has outlived its run is checked for references. It then doubles."""

_LIBRARIES: Final = tuple({sysconfig.get_path(each) for each in ("stdlib", "purelib", "platlib")})
_PACKAGE_FOLDERS: Final = ("site-packages", "dist-packages")  #: also the user's and the system's
_HIDING_TASKS: Final = ("gather", "_AsCompletedIterator.__init__")
"""The functions of asyncio that wrap coroutines in tasks, which their caller cannot store."""

_OWN_REFERENCES: Final = 3
"""Those to a pending task from the loop, from a loop variable here and from `getrefcount`."""


class _Kind(Enum):
    OWN = auto()  #: started by the application
    HIDDEN = auto()  #: likewise, but through one of `_HIDING_TASKS`
    CLEANUP = auto()


class Children:
    """The asyncio tasks that one run has started."""

    def __init__(self, package: str) -> None:
        self._package = package  #: the task's own, which may be installed beside the libraries
        self._kinds: WeakKeyDictionary[asyncio.Task[Any], _Kind] = WeakKeyDictionary()
        #: of the hidden tasks. A caller that outlives the run still needs them
        self._callers: WeakKeyDictionary[asyncio.Task[Any], ref[Any]] = WeakKeyDictionary()

    def __bool__(self) -> bool:
        return bool(self._kinds)

    def add(self, task: asyncio.Task[Any], frame: FrameType | None) -> None:
        """Record a task according to the frame that has created it."""
        kind = _Kind.OWN
        while frame is not None and _acts_for_caller(frame):
            if (name := frame.f_code.co_qualname) == "Handle._run":  # as a generator's finalizer
                return
            if name == "shield":
                self._kinds[task] = _Kind.CLEANUP
                return
            if name in _HIDING_TASKS:
                kind = _Kind.HIDDEN
            frame = frame.f_back
        if frame is not None and not _is_library(frame, self._package):
            self._kinds[task] = kind
            if kind is _Kind.HIDDEN and (caller := asyncio.current_task()) is not None:
                self._callers[task] = ref(caller)
        elif frame is not None and frame.f_code.co_name == "__aexit__":
            self._kinds[task] = _Kind.CLEANUP

    def pending(self, *, cleanups: bool) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks, unless another run is waiting for them."""
        tasks = (task for task, kind in self._kinds.items() if cleanups or kind != _Kind.CLEANUP)
        return [each for each in tasks if not (each.done() or _is_shared(each))]

    def abandoned(self) -> list[asyncio.Task[Any]]:
        """Return the application's unfinished tasks to which it has no reference."""
        found = []
        for reference in self._kinds.keyrefs():
            if (task := reference()) is None:
                continue
            if task.done():
                del self._kinds[task]
            elif (kind := self._kinds[task]) is _Kind.HIDDEN and not self._is_needed(task):
                found.append(task)
            elif kind is _Kind.OWN and sys.getrefcount(task) <= _OWN_REFERENCES:
                found.append(task)
                if not task.cancelling():
                    _warn_once(getattr(task.get_coro(), "__qualname__", "coroutine"))
        return found

    def _is_needed(self, task: asyncio.Task[Any]) -> bool:
        """Return whether the result of a hidden task may still be awaited."""
        caller = self._callers[task]() if task in self._callers else None
        return any(each is not None and not each.done() for each in (caller, _gathering(task)))

    def cancel_when_abandoned(self, loop: asyncio.AbstractEventLoop, checks: int = 0) -> None:
        """Cancel each remaining task once a traceback or a call in progress no longer holds it."""
        for task in self.abandoned():
            del self._kinds[task]
            task.cancel()
        if self:
            delay_s = RECHECK_S * 2 ** min(checks, 6)
            loop.call_later(
                delay_s, self.cancel_when_abandoned, loop, checks + 1, context=Context()
            )


@lru_cache(maxsize=1000)
def _warn_once(function: str) -> None:
    logger.warning(
        "%s() was still running when its task ended, and is canceled. If it must finish, await "
        "it, or keep a reference to its asyncio task. This is logged once for each function.",
        function,
    )


def _gathering(task: asyncio.Task[Any]) -> Any:
    """Return the future of the task's `gather`, which may be stored or shielded, or None."""
    for callback, _ in task._callbacks or ():
        if getattr(callback, "__qualname__", "") == "gather.<locals>._done_callback":
            cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            return next((cell.cell_contents for name, cell in cells if name == "outer"), None)
    return None


def _is_shared(task: asyncio.Task[Any]) -> bool:
    waiters = getattr(task, "_asyncio_awaited_by", None) or ()
    return any(_run_of(each) is not _run_of(task) for each in waiters)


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
    path = frame.f_code.co_filename
    is_installed = path.startswith(_LIBRARIES) or any(each in path for each in _PACKAGE_FOLDERS)
    return is_installed or package == "kombu_transport"
