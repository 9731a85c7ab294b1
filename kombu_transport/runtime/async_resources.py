"""Connection pools and clients that are opened on first use, and last as long as their loop.

Each is held by an asyncio task of its own. Canceling its first user therefore cannot interrupt the
opening, and libraries that must be entered and left in one task work.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from functools import wraps
from typing import Any, Final, NamedTuple, TypeVar

from broker.errors import ConfigError
from kombu_transport.runtime.async_runs import EXIT_S, Process

logger = logging.getLogger(__name__)

_T = TypeVar("_T")


class _Held(NamedTuple):
    value: asyncio.Future[Any]
    holder: asyncio.Task[None]


_held: Final[dict[tuple[asyncio.AbstractEventLoop, Any], _Held]] = {}
"""By loop and function. A resource comes after those that it has used while opening."""


def resource(function: Callable[[], AsyncIterator[_T]]) -> Callable[[], Coroutine[Any, Any, _T]]:
    """Make a connection pool or client that all async tasks of a process share.

    Decorate an `async def` function without arguments that opens the resource, yields it and closes
    it. Awaiting the decorated function returns the resource. It is opened on first use, and closed
    when the worker's process exits. If opening fails, the waiting callers get the error, and the
    next call tries again. Any other event loop, such as a web server's, gets its own instance.

    Raises:
        ConfigError: The function is not an asynchronous generator.
    """
    if not inspect.isasyncgenfunction(function):
        raise ConfigError("@resource needs an `async def` function that yields the resource")

    @wraps(function, assigned=("__module__", "__name__", "__qualname__", "__doc__"))
    async def get() -> Any:
        loop = asyncio.get_running_loop()
        if (held := _held.get((loop, function))) is None:
            # An empty context, because the resource belongs to no task, tenant or trace.
            holder = Context().run(loop.create_task, _hold(loop, function))
            held = _held[loop, function] = _Held(loop.create_future(), holder)
        return await asyncio.shield(held.value)

    return get


async def _hold(loop: asyncio.AbstractEventLoop, function: Any) -> None:
    key = loop, function
    if key not in _held:  # an eager task factory has started this before `get` could register it
        await asyncio.sleep(0)
    value = _held[key].value
    try:
        async with asynccontextmanager(function)() as opened:
            _held[key] = _held.pop(key)
            value.set_result(opened)
            with suppress(asyncio.CancelledError):  # the code after `yield` must run
                await loop.create_future()
    except Exception as error:
        if value.done():
            logger.exception("resource %s has failed", function.__qualname__)
        else:
            value.set_exception(error)
    finally:
        del _held[key]
        value.cancel()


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
        if owner is loop and held.holder.cancel():
            await asyncio.wait([held.holder])
