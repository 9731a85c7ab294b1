"""Passes results to callers that may have stopped waiting."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def resolve(future: asyncio.Future[T], result: T) -> None:
    """Set a future's result, unless it is already done or canceled."""
    if not future.done():
        future.set_result(result)


def call_in_thread(call: Callable[[], T], name: str) -> Future[T]:
    """Start `call` in a daemon thread, which unlike an executor's does not delay the exit."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()  # so that a caller cannot cancel it

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001  raised by `Future.result`
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return outcome
