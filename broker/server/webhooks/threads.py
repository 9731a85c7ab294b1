"""Runs blocking work in threads that cannot delay the node's shutdown."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


def in_daemon_thread(work: Callable[[], T]) -> asyncio.Future[T]:
    """Start `work` and return its future. Unlike an executor's, the thread is never joined."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def finish(setter: Callable[..., None], value: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(lambda: None if future.done() else setter(value))

    def run() -> None:
        try:
            finish(future.set_result, work())
        except Exception as error:  # noqa: BLE001 - the future raises it
            finish(future.set_exception, error)

    threading.Thread(target=run, name="raftmq-webhook", daemon=True).start()
    return future
