"""Receives task results in an asyncio event loop.

The cluster pushes results to the client's I/O thread, which hands them to the loop, so a wait needs
no thread of its own and does not poll.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Final

from celery import states

from broker.client.aio import ASYNC_WAITS
from broker.client.result_watches import Watches
from broker.errors import RaftMQError, Refused, Unavailable
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.removed_tasks import CHECK_S, RemovedTaskCheck
from kombu_transport.results.states import StoredState, to_store_error

SESSION_CHECK_S: Final = 5.0
"""Interval at which an idle wait checks its session, in case it missed the end of the session."""


class _Inbox:
    """Receives the values of watched keys in the I/O thread, for one wait."""

    def __init__(self) -> None:
        self.events: deque[tuple[str, bytes] | RaftMQError] = deque()
        self.changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def on_value(self, key: str, value: bytes) -> None:
        self.events.append((key, value))
        self.wake()

    def on_rejected(self, error: RaftMQError) -> None:
        self.events.append(error)
        self.wake()

    def wake(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.changed.set)


async def receive_results(backend: Any, results: list[Any], *, until_failure: bool) -> None:
    """Wait until each `AsyncResult` has cached its final state.

    With `until_failure`, return as soon as one task has failed.

    Raises:
        ResultsUnavailable: The cluster stayed unreachable until the backend's retries ran out.
        BackendStoreError: The cluster rejected the subscription.
    """
    waiting: dict[str, list[Any]] = {}
    for result in results:
        waiting.setdefault(backend.get_key_for_task(result.id), []).append(result)
    lost = 0
    with _RemovalChecks.covering(backend, results):
        while True:
            try:
                io = await ASYNC_WAITS.io_thread(backend.link.client(), None)
                lost = 0
                await _receive(io, waiting, until_failure)
                return
            except Unavailable as error:
                lost += 1
                unavailable = ResultsUnavailable(f"cannot receive results: {error}")
                await asyncio.sleep(backend.pause_s(unavailable, lost))
            except Refused as error:
                raise to_store_error(error) from error


async def _receive(io: Any, waiting: dict[str, list[Any]], until_failure: bool) -> None:
    """Receive results in one session, and remove them from `waiting`."""
    inbox, watches, keys = _Inbox(), io.part(Watches), tuple(waiting)
    io.submit(watches.mail.add, inbox)
    io.submit(watches.add, inbox, keys)
    try:
        while waiting:
            if not inbox.events:
                io.check()
                timer = asyncio.get_running_loop().call_later(SESSION_CHECK_S, inbox.changed.set)
                try:
                    await inbox.changed.wait()
                finally:
                    timer.cancel()
                inbox.changed.clear()
                continue
            event = inbox.events.popleft()
            if isinstance(event, RaftMQError):
                raise event
            if _cache_if_final(waiting, *event) in states.PROPAGATE_STATES and until_failure:
                return
    finally:
        if io.error is None:
            io.submit_later(watches.discard, inbox, keys)


def _cache_if_final(waiting: dict[str, list[Any]], key: str, value: bytes) -> str:
    """Pass a stored state to its results if it is final. Return the state, or "" if unwanted."""
    state = ""
    for result in waiting.get(key, ()):
        meta = StoredState(result.id, value).decode_with(result.backend)
        state = meta["status"]
        if result._cache is None:
            result._maybe_set_cache(meta)
    if state in states.READY_STATES:
        del waiting[key]
    return state


class _RemovalChecks:
    """Runs one `RemovedTaskCheck` for all waits of an event loop, however many there are."""

    _running: Final[dict[tuple[Any, Any], _RemovalChecks]] = {}

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._waits: dict[int, list[Any]] = {}
        self._task = asyncio.ensure_future(self._run())

    @classmethod
    @contextmanager
    def covering(cls, backend: Any, results: list[Any]) -> Iterator[None]:
        """Include `results` in the checks for the duration of the block."""
        key = (asyncio.get_running_loop(), backend.result_consumer)
        checks = cls._running.get(key) or cls._running.setdefault(key, cls(backend))
        checks._waits[id(results)] = results
        try:
            yield
        finally:
            del checks._waits[id(results)]
            if not checks._waits:
                del cls._running[key]
                checks._task.cancel()

    async def _run(self) -> None:
        check = RemovedTaskCheck()
        while True:
            await asyncio.sleep(CHECK_S)
            results = [result for each in self._waits.values() for result in each]
            await asyncio.to_thread(check, self._backend, SimpleNamespace(results=results))
