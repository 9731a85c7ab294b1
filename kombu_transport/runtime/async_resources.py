"""Connection pools and clients that are opened on first use, and last as long as their loop.

Each is held by an asyncio task of its own, because some libraries must be entered and left in one
task. If the caller that opens it is canceled, the next waiting one starts again.
"""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import asynccontextmanager
from contextvars import Context
from functools import wraps
from typing import Any, Final, NamedTuple

from broker.errors import ConfigError
from broker.system.signatures import read_signature
from kombu_transport.runtime.async_runs import EXIT_S, Process

logger = logging.getLogger(__name__)


class _Held(NamedTuple):
    value: asyncio.Future[Any]
    holder: asyncio.Task[None]
    closing: asyncio.Event


_held: Final[dict[tuple[asyncio.AbstractEventLoop, Any], _Held]] = {}
"""By loop and function. A resource comes after those that it has used while opening."""


def resource[T](
    function: Callable[[], AsyncIterator[T]],
) -> Callable[[], Coroutine[Any, Any, T]]:
    """Make a connection pool or client that all async tasks of a process share.

    Decorate an `async def` function without arguments that opens the resource, yields it and closes
    it. Awaiting the decorated function returns the resource. It is opened on first use, and closed
    when the worker's process exits. If opening fails, the waiting callers get the error, and the
    next call tries again. Any other event loop, such as a web server's, gets its own instance.

    Raises:
        ConfigError: The function has arguments, or is not an asynchronous generator.
    """
    if not inspect.isasyncgenfunction(function) or read_signature(function).parameters:
        raise ConfigError(
            "@resource needs an `async def` function without arguments that yields the resource"
        )

    @wraps(function, assigned=("__module__", "__name__", "__qualname__", "__doc__"))
    async def get() -> Any:
        key = asyncio.get_running_loop(), function
        while (held := _held.get(key)) is not None:
            if not held.value.done():
                await asyncio.wait([held.value])
            if not held.value.cancelled():
                return held.value.result()
        held = _open(key)
        try:
            return await asyncio.shield(held.value)
        finally:
            if not held.value.done():  # the caller's time limit applies to the opening too
                held.holder.cancel()

    return get


def _open(key: tuple[asyncio.AbstractEventLoop, Any]) -> _Held:
    loop, function = key
    value, closing = loop.create_future(), asyncio.Event()

    async def hold() -> None:
        async with asynccontextmanager(function)() as opened:
            _held[key] = _held.pop(key)
            value.set_result(opened)
            try:
                await closing.wait()
            except asyncio.CancelledError:  # as `asyncio.run` ends; the code after `yield` must run
                held.holder.uncancel()

    def forget(holder: asyncio.Task[None]) -> None:
        del _held[key]
        if holder.cancelled() or (error := holder.exception()) is None:
            value.cancel()
        elif value.done():
            logger.error("resource %s has failed", function.__qualname__, exc_info=error)
        else:
            value.set_exception(error)

    # An empty context, because the resource belongs to no task, tenant or trace.
    held = _held[key] = _Held(value, Context().run(asyncio.Task, hold(), loop=loop), closing)
    held.holder.add_done_callback(forget, context=Context())
    return held


def close_resources(**_: object) -> None:
    """Close the resources of the async tasks' loop, unless another worker here is using them."""
    loop = Process.loop
    if loop is None or Process.runs or not any(owner is loop for owner, _ in list(_held)):
        return
    try:
        asyncio.run_coroutine_threadsafe(_close_all(loop), loop).result(EXIT_S)
    except FutureTimeoutError:
        names = [function.__qualname__ for owner, function in list(_held) if owner is loop]
        logger.warning("resources were not closed within %g s: %s", EXIT_S, ", ".join(names))


async def _close_all(loop: asyncio.AbstractEventLoop) -> None:
    for (owner, _), held in reversed(list(_held.items())):
        if owner is loop:
            held.closing.set()
            if not held.value.done():
                held.holder.cancel()
            await asyncio.wait([held.holder])
