"""Sends Celery tasks and waits for their results without blocking an asyncio event loop.

    result = await send(add.s(2, 3), countdown=10)
    value = await result

Importing this module makes Celery's result objects awaitable. That is not done for every
application, because some frameworks await any awaitable that a function returns.
"""
# mypy: disable-error-code="overload-cannot-match"

import asyncio
from collections.abc import Callable, Generator
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final, Literal, Protocol, overload

from celery import Signature, Task, chunks, group
from celery._state import get_current_app
from celery.backends.base import DisabledBackend
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import (
    AsyncResult,
    EagerResult,
    GroupResult,
    ResultBase,
    ResultSet,
    assert_will_not_block,
)

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError
from kombu_transport.app.task_types import Result, WithoutStubs
from kombu_transport.app.workflow import AsyncWorkflow, WorkflowId
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.outbox.capture import current_transaction
from kombu_transport.results.awaiting import THREADS_MAX, in_thread, receive_results
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.results.consumer import has_failed, leaf_results
from kombu_transport.results.timeouts import timeout_error
from kombu_transport.runtime.async_django import adopt_locals
from kombu_transport.runtime.async_resources import resource
from kombu_transport.runtime.async_runs import CURRENT_RUN
from kombu_transport.runtime.tenants import in_callers_schema
from kombu_transport.runtime.thread_state import CallerState

__all__ = ["AsyncWorkflow", "resource", "run_sync", "send", "wait", "workflow"]

POLL_S: Final = 0.5
"""Seconds between checks for a result in a backend other than RaftMQ's."""

_IS_SENDING: Final = ContextVar("raftmq_is_sending", default=False)


class AwaitableResult(AsyncResult[Result]):
    """How type checkers see the result that `send` returns."""

    def __await__(self) -> Generator[Any, None, Result]:
        return _await_result(self)


class AwaitableGroupResult(GroupResult):
    """The same for a group."""

    def __await__(self) -> Generator[Any, None, list[Any]]:
        return _await_result(self)


class _TaskWithoutArguments[R](Protocol):
    """Matches a task whose parameters are all optional, which `Task[[], R]` would not."""

    def delay(self) -> AsyncResult[R]: ...

    def signature(self) -> object: ...  # a signature has `delay` too


class _Chained(Protocol):
    """Matches the dictionary that mypy infers for `a.s() | b.s()` if their results differ.

    `dict` would match every signature too, and so hide the type of its result.
    """

    def __or__(self, other: dict[str, Any], /) -> dict[str, Any]: ...


async def run_sync[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a blocking function from an async task, in the thread that Celery gave that task.

    `await run_sync(self.retry, countdown=5)` is the awaitable form of `self.retry(countdown=5)`,
    and likewise for `update_state` and `replace`. A task's calls run one at a time, and never wait
    for those of other tasks. A call that has started cannot be canceled. Outside an async task,
    this is `asyncio.to_thread`.
    """
    if (run := CURRENT_RUN.get()) is None:
        return await asyncio.to_thread(function, *args, **kwargs)

    def call() -> T:
        adopt_locals()
        return function(*args, **kwargs)

    return await asyncio.wrap_future(run.submit(copy_context().run, call))


@overload
async def send(task: WithoutStubs, /, **options: Any) -> Any: ...
@overload
async def send[R](task: Task[..., R], /, *, args: Any, **options: Any) -> AwaitableResult[R]: ...
@overload
async def send[R](task: Task[..., R], /, *, kwargs: Any, **options: Any) -> AwaitableResult[R]: ...
@overload
async def send[R](task: _TaskWithoutArguments[R], /, **options: Any) -> AwaitableResult[R]: ...
@overload
async def send(task: group | chunks, /, **options: Any) -> AwaitableGroupResult: ...
@overload
async def send[R = Any](task: Signature[R] | _Chained, /, **options: Any) -> AwaitableResult[R]: ...
async def send(task: Any, /, **options: Any) -> Any:
    """Send a task, and return its result object once the broker has confirmed it.

    Routers and signals see the caller's context variables, application and task. In a batch, the
    confirm is awaited when the batch ends. If the call is canceled, the task may still be sent.

    Args:
        task: A signature such as `add.s(2, 3)`, a chain, a group, a chord or a task.
        **options: The arguments of `apply_async`, whose errors this function raises too.
    """
    if not hasattr(task, "apply_async"):
        raise ConfigError(
            f"send() needs a signature such as add.s(2, 3), not {type(task).__name__}"
        )
    if current_transaction() is not None:
        raise ConfigError(
            "send() cannot be used in an outbox block, because it runs in a thread outside the "
            "transaction; call delay() in the synchronous code that has the transaction"
        )
    call = await in_callers_schema(_in_callers_state(partial(task.apply_async, **options)))
    # Celery saves and restores a global flag around an eager task. If two of them overlap, the flag
    # stays set and every later `get()` raises. A nested send must not wait for its own thread.
    if not _IS_SENDING.get() and getattr(task, "app", get_current_app()).conf.task_always_eager:
        return await in_thread(call, "eager", 1)
    return await in_thread(call, "send", THREADS_MAX)


def _in_callers_state(call: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap `call` so that another thread runs it with this thread's application and task."""
    caller = CallerState()

    def run() -> Any:
        _IS_SENDING.set(True)
        with caller:
            return call()

    return run


@overload
async def wait(
    result: WithoutStubs,
    timeout: float | None = None,
    *,
    propagate: bool = True,
    disable_sync_subtasks: bool = True,
) -> Any: ...
@overload
async def wait[R](
    result: AsyncResult[R],
    timeout: float | None = None,
    *,
    propagate: Literal[True] = True,
    disable_sync_subtasks: bool = True,
) -> R: ...
@overload
async def wait[R](
    result: AsyncResult[R],
    timeout: float | None = None,
    *,
    propagate: bool,
    disable_sync_subtasks: bool = True,
) -> R | Any: ...
@overload
async def wait(
    result: ResultSet,
    timeout: float | None = None,
    *,
    propagate: bool = True,
    disable_sync_subtasks: bool = True,
) -> list[Any]: ...
async def wait(
    result: Any,
    timeout: float | None = None,
    *,
    propagate: bool = True,
    disable_sync_subtasks: bool = True,
) -> Any:
    """Wait for a task or a group, and return what `result.get()` would return.

    `await result` is short for `await wait(result)`. Canceling the wait does not revoke the task.

    Args:
        result: An `AsyncResult` or a `GroupResult`.
        timeout: Seconds after which Celery's `TimeoutError` is raised, or None for no limit.
        propagate: Whether to raise the exception of a failed task instead of returning it.
        disable_sync_subtasks: Whether to raise `RuntimeError` inside a task, as `get()` does,
            because tasks that wait for others can occupy all of a worker's slots.
    """
    if not isinstance(result, ResultBase):
        raise ConfigError(
            f"wait() needs an AsyncResult or GroupResult, not {type(result).__name__}"
        )
    if _is_ignored(result):
        return None
    members = list(leaf_results(result))
    parents = _parents_of(result) if propagate else []
    if _unfinished(members) and not (propagate and any(map(has_failed, parents + members))):
        if disable_sync_subtasks:
            assert_will_not_block()
        receiving = asyncio.ensure_future(_receive(members, parents, until_failure=propagate))
        try:
            # Unlike with `wait_for`, the timeout cannot be mistaken for an error of the backend.
            done, _ = await asyncio.wait([receiving], timeout=timeout)
        finally:
            if receiving.cancel():
                await asyncio.wait([receiving])  # the caller may close the loop next
        if not done:
            if isinstance(backend := members[0].backend, RaftMQBackend):
                raise await in_thread(partial(timeout_error, backend, result, timeout))
            raise CeleryTimeoutError("The operation timed out.")
        receiving.result()
    for failed in filter(has_failed, parents + members) if propagate else ():
        failed.maybe_throw()
    return _value_of(result)


def workflow(app: Any, id: WorkflowId) -> AsyncWorkflow:
    """Like `raftmq.workflow`, but the handle's `status()` and `cancel()` are coroutines."""
    return AsyncWorkflow(app, id)


def _is_ignored(result: Any) -> bool:
    return getattr(result, "ignored", False) and not isinstance(result, EagerResult)


def _unfinished(results: list[Any]) -> list[Any]:
    return [each for each in results if each._cache is None and not _is_ignored(each)]


def _parents_of(result: Any) -> list[Any]:
    """Return the earlier tasks whose failure `get()` raises, oldest first. A group has none."""
    if not hasattr(result, "_cache"):
        return []
    return [each for step in reversed(list(result._parents())) for each in leaf_results(step)]


async def _receive(members: list[Any], parents: list[Any], *, until_failure: bool) -> None:
    """Wait until the members have their final state, or until a member or parent has failed."""
    members, parents = _unfinished(members), _unfinished(parents)
    backend = members[0].backend
    if isinstance(backend, DisabledBackend):
        backend.wait_for(members[0].id)  # raises Celery's explanation
    if isinstance(backend, RaftMQBackend):
        await receive_results(backend, members, parents, until_failure=until_failure)
    else:
        while True:
            await in_thread(await in_callers_schema(partial(_read_states, members + parents)))
            failed = until_failure and any(map(has_failed, members + parents))
            if failed or not _unfinished(members):
                break
            await asyncio.sleep(POLL_S)
    if _unfinished(parents) and any(map(has_failed, members + parents)):
        # The failure that caused this one is stored already, but may not have arrived yet.
        with suppress(ResultsUnavailable):
            await in_thread(await in_callers_schema(partial(_read_states, parents)))


def _read_states(results: list[Any]) -> None:
    for result in _unfinished(results):
        result.ready()  # caches a final state


def _value_of(result: Any) -> Any:
    if not hasattr(result, "_cache"):
        return [_value_of(each) for each in result.results]
    if isinstance(result, EagerResult):
        return result.get(propagate=False, disable_sync_subtasks=False)
    return None if result._cache is None else result._cache["result"]


def _await_result(result: Any) -> Generator[Any, None, Any]:
    return wait(result).__await__()


ResultBase.__await__ = _await_result
