"""Starts background work, and passes results to callers that may have stopped waiting."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from broker.system.background import daemon_thread, report_failure


def resolve[T](future: asyncio.Future[T], result: T) -> None:
    """Set a future's result, unless it is already done or canceled."""
    if not future.done():
        future.set_result(result)


def start_task[T](
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], name: str
) -> asyncio.Task[T]:
    """Start a task whose result is never awaited, and report its error as soon as it fails."""
    task = loop.create_task(work, name=name)
    task.add_done_callback(_report_if_failed)
    return task


def _report_if_failed(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        report_failure(task.get_name(), error)


def call_in_thread[T](call: Callable[[], T], name: str) -> Future[T]:
    """Start `call` in a daemon thread, which unlike an executor's does not delay the exit."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()  # so that a caller cannot cancel it

    def run() -> None:
        try:
            outcome.set_result(call())
        except BaseException as error:  # noqa: BLE001  raised by `Future.result`
            outcome.set_exception(error)

    daemon_thread(run, name).start()
    return outcome
