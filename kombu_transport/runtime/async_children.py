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
from collections.abc import Iterable
from contextvars import Context
from enum import Enum, auto
from functools import lru_cache
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, ref

logger = logging.getLogger(__name__)

RECHECK_S: Final = 1.0
"""Time after which a task that has outlived its run is checked for references. It then doubles."""

_LIBRARIES: Final = tuple({sysconfig.get_path(each) for each in ("stdlib", "purelib", "platlib")})
_PACKAGE_FOLDERS: Final = ("site-packages", "dist-packages")  #: also the user's and the system's

_OWN_REFERENCES: Final = 3
"""Those to a pending task from the loop, from a loop variable here and from `getrefcount`."""


class _Kind(Enum):
    OWN = auto()  #: started by the application
    HIDDEN = auto()  #: likewise, but through `as_completed`, so it cannot be stored
    GROUPED = auto()  #: likewise, but in a task group
    CLEANUP = auto()


class _Child(NamedTuple):
    kind: _Kind
    creator: ref[asyncio.Task[Any]] | None

    def running_creator(self) -> asyncio.Task[Any] | None:
        creator = None if self.creator is None else self.creator()
        return None if creator is None or creator.done() else creator


class Children:
    """The asyncio tasks that one run has started."""

    def __init__(self, package: str) -> None:
        self._package = package  #: the task's own, which may be installed beside the libraries
        self._children: WeakKeyDictionary[asyncio.Task[Any], _Child] = WeakKeyDictionary()

    def __bool__(self) -> bool:
        return bool(self._children)

    def add(self, task: asyncio.Task[Any], frame: FrameType | None) -> None:
        """Record a task according to the frame that has created it."""
        if (kind := self._kind_of(frame)) is not None:
            creator = asyncio.current_task(task.get_loop())
            self._children[task] = _Child(kind, None if creator is None else ref(creator))

    def _kind_of(self, frame: FrameType | None) -> _Kind | None:
        kind = _Kind.OWN
        while frame is not None and _acts_for_caller(frame):
            if (name := frame.f_code.co_qualname) == "Handle._run":  # as a generator's finalizer
                return None
            if name == "shield":
                return _Kind.CLEANUP
            if name == "_AsCompletedIterator.__init__":
                kind = _Kind.HIDDEN
            elif name.startswith("TaskGroup."):
                kind = _Kind.GROUPED
            frame = frame.f_back
        if frame is None:
            return None
        if not _is_library(frame, self._package):
            return kind
        return _Kind.CLEANUP if frame.f_code.co_name == "__aexit__" else None

    def working_for(self, tasks: Iterable[asyncio.Task[Any]]) -> set[asyncio.Task[Any]]:
        """Return these tasks, those that they wait for, and the cleanups of finished ones."""
        found = set(tasks)
        for task, child in self._children.items():  # a creator comes before its children
            if task.done() or _is_shared(task):
                continue
            if child.kind is _Kind.OWN:
                is_part = not found.isdisjoint(_waiters(task))
            elif (creator := child.running_creator()) is None:
                is_part = child.kind is not _Kind.GROUPED  # that group belongs to another task
            else:
                is_part = creator in found
            if is_part:
                found.add(task)
        return found

    def abandoned(self) -> list[asyncio.Task[Any]]:
        """Return the application's unfinished tasks to which it has no reference."""
        found = []
        for reference in self._children.keyrefs():
            if (task := reference()) is None:
                continue
            child = self._children[task]
            if task.done():
                del self._children[task]
            elif child.kind is _Kind.HIDDEN or (child.kind is _Kind.OWN and _outlives_gather(task)):
                if child.running_creator() is None and not _is_shared(task):
                    found.append(task)
            elif child.kind is _Kind.OWN and sys.getrefcount(task) <= _OWN_REFERENCES:
                found.append(task)
                if not task.cancelling():
                    _warn_once(getattr(task.get_coro(), "__qualname__", "coroutine"))
        return found

    def cancel_when_abandoned(self, loop: asyncio.AbstractEventLoop, checks: int = 0) -> None:
        """Cancel each remaining task once a traceback or a call in progress no longer holds it."""
        for task in self.abandoned():
            del self._children[task]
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


def _outlives_gather(task: Any) -> bool:
    """Return whether the task is part of a `gather` that has failed, and still refers to it."""
    for callback, _ in task._callbacks or ():
        if getattr(callback, "__qualname__", "") == "gather.<locals>._done_callback":
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__, strict=True))
            if cells["outer"].cell_contents.done():
                return True
    return False


def _waiters(task: asyncio.Task[Any]) -> Iterable[object]:
    return getattr(task, "_asyncio_awaited_by", None) or ()


def _is_shared(task: asyncio.Task[Any]) -> bool:
    return any(_run_of(each) is not _run_of(task) for each in _waiters(task))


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
