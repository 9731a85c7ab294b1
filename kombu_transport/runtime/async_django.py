"""Connects an async task to asgiref, on which Django's async ORM and active language depend.

Each function does nothing unless asgiref is installed.
"""

import sys
import weakref
from collections.abc import Iterator
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from importlib import import_module


def import_asgiref() -> None:
    """A run is connected before its coroutine starts, which may be the first to import asgiref."""
    with suppress(ImportError):
        import_module("asgiref.sync")


def send_queries_to(executor: Executor) -> None:
    """Have `sync_to_async` use an executor in the current context, which must keep it alive.

    By default, all coroutines would share one thread, connection and tenant. asgiref's
    `ThreadSensitiveContext(executor=executor)` does the same, but only in an `async with` block.
    """
    if (asgiref := sys.modules.get("asgiref.sync")) is None:
        return
    asgiref.SyncToAsync.thread_sensitive_context.set(key := asgiref.ThreadSensitiveContext())
    # The table's keys are weak, but an executor that refers to this context would keep its key.
    asgiref.SyncToAsync.context_to_thread_executor[key] = weakref.proxy(executor)
    if hasattr(asgiref.AsyncToSync.executors, "current"):  # of an eager caller, which is waiting
        del asgiref.AsyncToSync.executors.current


def adopt_locals() -> None:
    """Make the `asgiref.local.Local` values of a context from another thread visible here."""
    if (restore := getattr(sys.modules.get("asgiref.sync"), "_restore_context", None)) is not None:
        restore(copy_context())


@contextmanager
def forgetting_loop() -> Iterator[None]:
    """Keep a later `async_to_sync` in this thread from running on the loop that it serves now."""
    asgiref = sys.modules.get("asgiref.sync")
    state = {} if asgiref is None else vars(asgiref.SyncToAsync.threadlocal)
    before = state.copy()
    try:
        yield
    finally:
        state.clear()
        state.update(before)
