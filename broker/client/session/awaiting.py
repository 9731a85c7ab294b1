"""Lets each client call be written once, as a coroutine, for both threads and asyncio."""

from collections.abc import Callable, Coroutine
from typing import Any

from broker.client.session.calls import Call
from broker.client.session.io_thread import IoThread
from broker.client.session.session import Session


class WaitStrategy:
    """Defines how a call's coroutine waits. This base class blocks the thread or greenlet.

    Timeouts are in seconds, and None waits indefinitely.
    """

    async def io_thread(self, session: Session, timeout: float | None) -> IoThread:
        """Return the session's I/O thread, opening the session if necessary."""
        return session.io_thread(timeout)

    async def answer(self, io: IoThread, call: Call, timeout: float | None) -> Any:
        """Return the call's result or raise its error. Raise `DeadlineExceeded` on timeout."""
        return io.wait(call, timeout)

    async def run_blocking[T](self, function: Callable[[], T]) -> T:
        """Run a function that may block, and return its result."""
        return function()

    async def compute(self, function: Callable[[], Any]) -> Any:
        """Call an application function and return its result, awaiting it if necessary."""
        return function()


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine synchronously and return its result.

    The coroutine must wait only through the blocking `WaitStrategy`.
    """
    # Pass the result through a list rather than `StopIteration`. After an interrupt, that exception
    # would keep the result, such as a lock, alive.
    results: list[T] = []
    try:
        yielded = next(_store_result(coroutine, results).__await__(), None)
    except RuntimeError as error:
        # Python converts a `StopIteration` that escapes a coroutine to `RuntimeError`. Restore the
        # application's original exception, unless the conversion happened in a generator.
        if isinstance(error.__cause__, StopIteration) and str(error).startswith("coroutine "):
            raise error.__cause__ from None
        raise
    assert yielded is None, "a blocking call must not suspend"
    return results[0]


async def _store_result[T](coroutine: Coroutine[Any, Any, T], results: list[T]) -> None:
    results.append(await coroutine)
