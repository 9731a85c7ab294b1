"""Raises an exception in a thread that is stuck in a task's code, as a last resort.

Python raises such an exception only between two instructions, so the thread's wait is ended too:

    a system call          by a signal, after which Python checks for the exception
    `threading.Condition`  by a wakeup. Events, queues, semaphores and futures wait in one
    a query of Django      by shutting down its socket, because a driver may ignore signals

A thread that waits for a plain lock, or in other C code, gets the exception when its wait ends.
"""

import asyncio
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from functools import cache
from itertools import repeat
from types import FrameType
from typing import Any, Final
lazy import ctypes

_SIGNAL: Final[int | None] = getattr(signal, "SIGURG", None)
"""Ignored by default, so it does no harm where its handler is missing."""


class Interrupted(asyncio.CancelledError):
    """Raised in code that continues to block after its task was stopped."""


def prepare_interrupts(**_: object) -> None:
    """Install the handler without which the signal ends no system call."""
    if _SIGNAL is not None and signal.getsignal(_SIGNAL) == signal.SIG_DFL:
        with suppress(ValueError):  # this is not the main thread
            signal.signal(_SIGNAL, lambda *_: None)


def interrupt(occupied: list[int], frames: dict[int, FrameType]) -> None:
    """Raise `Interrupted` in the thread in `occupied`, unless it has left that list.

    A thread lists its ID for the duration of one call, and clears the list in a `finally` block.
    `frames` is a result of `sys._current_frames` from after the start of that call.
    """
    threads = occupied.copy()
    # C code reads the list and sets the exception, so the thread cannot move on in between.
    if not (threads and any(map(_set_exception(), occupied, repeat(Interrupted)))):
        return
    if (frame := frames.get(threads[0])) is not None:
        _end_wait(frame)
    if _SIGNAL is not None:
        with suppress(ProcessLookupError):
            signal.pthread_kill(threads[0], _SIGNAL)


@cache
def _set_exception() -> Any:
    signature = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_ulong, ctypes.py_object)
    return signature(("PyThreadState_SetAsyncExc", ctypes.pythonapi))


def _end_wait(innermost: FrameType) -> None:
    if innermost.f_code is threading.Condition.wait.__code__:
        with suppress(KeyError, RuntimeError):  # it has yet to wait, or has been notified
            innermost.f_locals["waiter"].release()
    elif (connection := _django_connection(innermost)) is not None:
        with (
            suppress(Exception),  # from any driver, if the connection is closed or has no socket
            socket.socket(fileno=os.dup(connection.fileno())) as duplicate,
        ):
            duplicate.shutdown(socket.SHUT_RDWR)


def _django_connection(frame: FrameType | None) -> Any:
    """Return the driver's connection that Django is using in this frame or one of its callers."""
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("django.db.backends."):
            owner = frame.f_locals.get("self")
            database: Any = getattr(owner, "db", owner)  # a cursor's
            if isinstance(
                database, sys.modules["django.db.backends.base.base"].BaseDatabaseWrapper
            ):
                return database.connection
        frame = frame.f_back
    return None
