"""Sends Celery tasks and waits for their results without blocking an asyncio event loop.

    result = await send(add.s(2, 3), countdown=10)
    value = await result

Importing this module makes Celery's result objects awaitable. That is not done for every
application, because some frameworks await any awaitable that a function returns.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import sys
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any, Final, TypeVar

from celery.backends.base import DisabledBackend
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import ResultBase, assert_will_not_block

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError
from kombu_transport.results.awaiting import receive_results
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.results.consumer import has_failed, leaf_results

__all__ = ["send", "wait"]

THREADS_MAX: Final = 16
"""Maximum number of concurrent sends. Further ones wait for a thread."""
POLL_S: Final = 0.5
"""Seconds between checks for a result in a backend other than RaftMQ's."""

_T = TypeVar("_T")


async def send(task: Any, /, **options: Any) -> Any:
    """Send a task, and return its result object once the broker has confirmed it.

    Routers and signals see the caller's context variables. If the call is canceled, the task may
    still be sent.

    Args:
        task: A signature such as `add.s(2, 3)`, a chain, a group, a chord or a task.
        **options: The arguments of `apply_async`, whose errors this function raises too.
    """
    if not hasattr(task, "apply_async"):
        raise ConfigError(
            f"send() needs a signature such as add.s(2, 3), not {type(task).__name__}"
        )
    outbox = sys.modules.get("kombu_transport.outbox.capture")
    if outbox is not None and outbox.CURRENT.get() is not None:
        raise ConfigError(
            "send() cannot be used in an outbox block, because it runs in a thread outside the "
            "transaction; call delay() in the synchronous code that has the transaction"
        )
    return await _in_thread(partial(task.apply_async, **options))


async def wait(result: Any, timeout: float | None = None, *, propagate: bool = True) -> Any:
    """Wait for a task or a group, and return what `result.get()` would return.

    `await result` is short for `await wait(result)`. Canceling the wait does not revoke the task.

    Args:
        result: An `AsyncResult` or a `GroupResult`.
        timeout: Seconds after which Celery's `TimeoutError` is raised, or None for no limit.
        propagate: Whether to raise the exception of a failed task instead of returning it.
    """
    if not isinstance(result, ResultBase):
        raise ConfigError(
            f"wait() needs an AsyncResult or GroupResult, not {type(result).__name__}"
        )
    members = [each for each in leaf_results(result) if not _is_known(each)]
    if members:
        assert_will_not_block()
        receiving = asyncio.ensure_future(_receive(members, until_failure=propagate))
        try:
            # Unlike with `wait_for`, the timeout cannot be mistaken for an error of the backend.
            done, _ = await asyncio.wait([receiving], timeout=timeout)
        finally:
            receiving.cancel()
        if not done:
            raise CeleryTimeoutError("The operation timed out.")
        receiving.result()
    for failed in filter(has_failed, leaf_results(result)) if propagate else ():
        failed.maybe_throw()
    return _value_of(result)


def _is_known(result: Any) -> bool:
    return result._cache is not None or getattr(result, "ignored", False)


async def _receive(members: list[Any], *, until_failure: bool) -> None:
    """Wait until the results have their final state, or until one has failed."""
    backend = members[0].backend
    if isinstance(backend, DisabledBackend):
        backend.get_task_meta(members[0].id)  # raises Celery's explanation
    if isinstance(backend, RaftMQBackend):
        await receive_results(backend, members, until_failure=until_failure)
        return
    for member in members:
        while not await _in_thread(member.ready):  # noqa: ASYNC110  the backend cannot push
            await asyncio.sleep(POLL_S)
        if until_failure and has_failed(member):
            return


def _value_of(result: Any) -> Any:
    if not hasattr(result, "_cache"):
        return [_value_of(each) for each in result.results]
    return None if result._cache is None else result._cache["result"]


async def _in_thread(call: Callable[[], _T]) -> _T:
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    return await loop.run_in_executor(_threads(), partial(context.run, call))


@cache
def _threads() -> ThreadPoolExecutor:
    """Return a pool of our own, so that an outage cannot occupy the event loop's default pool."""
    return ThreadPoolExecutor(THREADS_MAX, "raftmq-send")


def _await_result(result: Any) -> Generator[Any, None, Any]:
    return wait(result).__await__()


ResultBase.__await__ = _await_result
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_threads.cache_clear)
