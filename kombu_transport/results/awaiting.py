"""Receives task results in an asyncio event loop.

The cluster pushes results to the client's I/O thread, which hands them to the loop, so a wait needs
no thread of its own and does not poll.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery import states

from broker.client.result_watches import Watches
from broker.errors import RaftMQError, Refused
from broker.system.background import reporting_failure
from broker.system.futures import start_task
from broker.system.native_threads import after_fork
from kombu_transport.results.consumer import INTERVAL_S
from kombu_transport.results.removed_tasks import RemovedTaskCheck
from kombu_transport.results.states import StoredState, to_store_error
from kombu_transport.runtime.thread_state import renewed_connections

THREADS_MAX: Final = 16
"""Maximum number of concurrent sends, and of concurrent reads. Further ones wait for a thread."""
SESSION_CHECK_S: Final = 5.0
"""Interval at which an idle wait checks its session, in case it missed the end of the session."""

_pools: dict[str, ThreadPoolExecutor] = {}


async def in_thread[T](call: Callable[[], T], pool: str = "read", size: int = THREADS_MAX) -> T:
    """Run `call` with the caller's context variables in a named pool of `size` threads.

    The loop's default pool is not used, because an outage would occupy all of its threads.
    """
    threads = _pools.get(pool) or _pools.setdefault(
        pool, ThreadPoolExecutor(size, f"raftmq-{pool}")
    )
    run = partial(contextvars.copy_context().run, renewed_connections(reuse=True)(call))
    return await asyncio.get_running_loop().run_in_executor(threads, run)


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


async def receive_results(
    backend: Any, results: list[Any], parents: list[Any], *, until_failure: bool
) -> None:
    """Wait until each `AsyncResult` in `results` has cached its final state.

    With `until_failure`, return as soon as one of them or of `parents` has failed.

    Raises:
        ResultsUnavailable: The cluster stayed unreachable until the backend's retries ran out.
        BackendStoreError: The cluster rejected the subscription.
    """
    waiting: dict[str, list[Any]] = {}
    for result in results + parents:
        waiting.setdefault(backend.get_key_for_task(result.id), []).append(result)
    needed = {backend.get_key_for_task(result.id) for result in results}
    with _LoopWaits.joined(backend, results + parents) as waits:
        while True:
            try:
                await _receive(await waits.io_thread(), waiting, needed, until_failure)
                return
            except Refused as error:
                raise to_store_error(error) from error
            except _SessionEnded:
                continue


class _SessionEnded(Exception):
    """The wait must continue in a new session."""


async def _receive(
    io: Any, waiting: dict[str, list[Any]], needed: set[str], until_failure: bool
) -> None:
    """Receive results in one session, and remove them from `waiting` and `needed`."""
    inbox, watches, keys = _Inbox(), io.part(Watches), tuple(waiting)
    io.submit(watches.mail.add, inbox)
    io.submit(watches.add, inbox, keys)
    try:
        while needed:
            if not inbox.events:
                if io.error is not None:
                    raise _SessionEnded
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
            state = _cache_if_final(waiting, *event)
            if state in states.READY_STATES:
                needed.discard(event[0])
            if state in states.PROPAGATE_STATES and until_failure:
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


class _RemovalCheck:
    """One `RemovedTaskCheck` for all waits on a backend, in all event loops.

    It outlives the waits, so that a series of short waits detects a removed task too.
    """

    def __init__(self) -> None:
        self.waits: dict[int, list[Any]] = {}
        self._check = RemovedTaskCheck()
        self._running = threading.Lock()

    async def run_periodically(self, backend: Any) -> None:
        while True:
            if self._check.is_due:
                with reporting_failure("raftmq-removal-check"):
                    await in_thread(partial(self._run, backend))
            await asyncio.sleep(INTERVAL_S)

    def _run(self, backend: Any) -> None:
        if self._running.acquire(blocking=False):
            try:
                results = [result for each in list(self.waits.values()) for result in each]
                self._check(backend, SimpleNamespace(results=results))
            finally:
                self._running.release()


class _LoopWaits:
    """The background work that all waits on one backend in one event loop share."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._count = 0
        self._removals = _removal_checks.setdefault(backend, _RemovalCheck())
        self._checking = start_task(
            asyncio.get_running_loop(),
            self._removals.run_periodically(backend),
            "raftmq-removal-check",
        )
        self._opening: asyncio.Future[Any] | None = None

    @classmethod
    @contextmanager
    def joined(cls, backend: Any, results: list[Any]) -> Iterator[_LoopWaits]:
        """Register a wait for `results` for the duration of the block."""
        key = (asyncio.get_running_loop(), backend)
        waits = _loop_waits.get(key) or _loop_waits.setdefault(key, cls(backend))
        waits._count += 1
        waits._removals.waits[id(results)] = results
        try:
            yield waits
        finally:
            del waits._removals.waits[id(results)]
            waits._count -= 1
            if not waits._count:
                _loop_waits.pop(key, None)
                waits._checking.cancel()
                if waits._opening is not None:
                    waits._opening.cancel()

    async def io_thread(self) -> Any:
        """Return the I/O thread of an open session. All waits share one series of attempts."""
        client = self._backend.client
        if client.is_open:
            with suppress(RaftMQError):
                return client.io_thread(0)
        if self._opening is None or self._opening.done():
            self._opening = asyncio.ensure_future(self._open())
        return await asyncio.shield(self._opening)

    async def _open(self) -> Any:
        lost = 0
        while True:
            try:
                return await in_thread(self._backend.client.io_thread)
            except Refused:
                raise
            except RaftMQError as error:
                lost += 1
                await asyncio.sleep(self._backend.pause_s(error, lost))


_removal_checks: WeakKeyDictionary[Any, _RemovalCheck] = WeakKeyDictionary()
_loop_waits: dict[tuple[Any, Any], _LoopWaits] = {}


def _after_fork() -> None:
    for state in (_pools, _removal_checks, _loop_waits):
        state.clear()


after_fork(_after_fork)
