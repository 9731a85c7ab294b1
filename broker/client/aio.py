"""Distributed locks and leader election for asyncio.

    locks = AsyncLocks(client)
    async with locks.lock("stock/17") as lock:
        await store.write(value, token=lock.check())

Waiting for a lock does not block the event loop. A task that is canceled while it waits does not
end up holding the lock. Locks belong to the session of the `Client`, which threads may use
concurrently. Each asyncio task is a separate lock owner unless `owner` is set.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from broker.client.locks.base_lock import BaseLock, Own, Wait
from broker.client.locks.calls import HeldLock, OnLoss
from broker.client.locks.election import BaseLeadership, Candidate
from broker.client.locks.locking import LockFactory
from broker.client.session.awaiting import WaitStrategy
from broker.client.session.calls import Call
from broker.client.session.io_thread import IoThread, raise_copy, timeout_error
from broker.client.session.session import Session
from broker.system.futures import start_task
from broker.wire.locks import Mode

__all__ = ["AsyncElection", "AsyncLeadership", "AsyncLock", "AsyncLocks"]


class _AsyncWaitStrategy(WaitStrategy):
    """Wait strategy that suspends the current task instead of blocking the event loop."""

    async def io_thread(self, session: Session, timeout: float | None) -> IoThread:
        if session.is_open:
            return session.io_thread(timeout)
        return await asyncio.to_thread(session.io_thread, timeout)

    async def answer(self, io: IoThread, call: Call, timeout: float | None) -> Any:
        if not call.done:
            loop = asyncio.get_running_loop()
            future: asyncio.Future[None] = loop.create_future()
            call.waiters.append(_LoopWaiter(loop, future))
            if not call.is_done():
                await asyncio.wait((future,), timeout=timeout)
            if not call.is_done():
                raise timeout_error(timeout)
        if call.error is not None:
            raise_copy(call.error)
        return call.value

    async def run_blocking[T](self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def compute(self, function: Callable[[], Any]) -> Any:
        return await function()


ASYNC_WAITS = _AsyncWaitStrategy()


class AsyncLock(BaseLock):
    """The asyncio version of `Lock`, created by `AsyncLocks.lock`.

    Methods that block in `Lock` must be awaited here.
    """

    _waits = ASYNC_WAITS

    def acquire(self, wait: Wait = Own) -> Coroutine[Any, Any, int]:
        """Acquire the lock and return its fencing token. See `Lock.acquire`.

        If the call is canceled, the lock is not held and the request is withdrawn. The owner is the
        task that calls this method, even if another task awaits the result, as happens with
        `wait_for` and `gather`.
        """
        return self._acquire_token(self._agent(), wait)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock, even if the task is canceled meanwhile. See `Lock.release`."""
        return self._release_and_wait(self._agent())

    def upgrade(self, wait: Wait = Own) -> Coroutine[Any, Any, int]:
        """Upgrade a shared lock to exclusive mode. See `Lock.upgrade`.

        If the call is canceled, the lock remains held in shared mode.
        """
        return self._change_mode(self._agent(), Mode.EXCLUSIVE, wait)

    def downgrade(self) -> Coroutine[Any, Any, int]:
        """Downgrade an exclusive lock to shared mode. See `Lock.downgrade`."""
        return self._change_mode(self._agent(), Mode.SHARED, self._session.timeout)

    def acquired(self, wait: Wait = Own) -> Coroutine[Any, Any, AsyncLock]:
        """Acquire the lock and return a handle for this acquisition. See `Lock.acquired`."""
        return self._acquire_bound(self._agent(), wait)

    async def _acquire_bound(self, agent: int, wait: Wait) -> AsyncLock:
        guard = await self._guarded_acquire(agent, wait)
        one = self._bound_to(guard.hold)
        guard.kept = True
        return one

    async def __aenter__(self) -> AsyncLock:
        guard = await self._guarded_acquire(self._agent(), Own, for_block=True)
        guard.kept = True
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Release the lock at the end of the block. See `Lock.__exit__`."""
        await self._exit_block(error)

    def _listener(self, io: IoThread, on_lost: Callable[..., object]) -> OnLoss:
        """Return a callback that schedules `on_lost` on the running event loop.

        If `on_lost` returns a coroutine, it runs in a new task.
        """
        loop = asyncio.get_running_loop()
        tasks: set[asyncio.Task[Any]] = set()
        lock_of = self._lost_lock_factory()

        def call_on_lost(hold: HeldLock, reason: str) -> None:
            returned = on_lost(lock_of(hold), reason)
            if asyncio.iscoroutine(returned):
                task = start_task(loop, returned, "raftmq-lock-lost")
                tasks.add(task)
                task.add_done_callback(tasks.discard)

        return lambda hold, reason: _call_in_loop(loop, partial(call_on_lost, hold, reason))


class AsyncLeadership(BaseLeadership[AsyncLock]):
    """One term of leadership, which lasts until `resign` or the end of the `async with` block."""

    async def resign(self) -> None:
        """Give up leadership. Raise `LockLost` if it had already been lost."""
        await self._resign()

    async def __aenter__(self) -> AsyncLeadership:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Resign at the end of the block. See `Leadership.__exit__`."""
        await self._exit_block(error)


class AsyncElection(Candidate[AsyncLock, AsyncLeadership]):
    """A candidate in a leader election, created by `AsyncLocks.election`.

    All tasks that use this object act as the same candidate.
    """

    _new_lock, _new_leadership = AsyncLock, AsyncLeadership

    async def campaign(self, wait: Wait = Own) -> AsyncLeadership:
        """Wait until this candidate becomes the leader. See `Election.campaign`."""
        return AsyncLeadership(self._current_lock() or await self._lock.acquired(wait))

    async def leader(self) -> str | None:
        """Return the `note` that identifies the current leader, or None if there is no leader."""
        return await asyncio.to_thread(self._leader_note)

    async def resign(self) -> None:
        """Give up leadership. Do nothing if this candidate is not the leader."""
        await self._lock._release_all()


class AsyncLocks(LockFactory[AsyncLock, AsyncElection]):
    """Factory for asyncio locks and elections that belong to a client's session.

    `on_lost` may be a coroutine function. It runs on the event loop in which the lock was acquired.
    """

    _new_lock, _new_election = AsyncLock, AsyncElection

    def __init__(self, client: Session) -> None:
        self._session = client

    def _locks_session(self) -> Session:
        return self._session


class _LoopWaiter:
    """Thread-safe waiter that wakes an asyncio task by completing its future."""

    __slots__ = ("_future", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop, future: asyncio.Future[None]) -> None:
        self._loop, self._future = loop, future

    def set(self) -> None:
        _call_in_loop(self._loop, self._wake)

    def _wake(self) -> None:
        if not self._future.done():
            self._future.set_result(None)


def _call_in_loop(loop: asyncio.AbstractEventLoop, run: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(run)
    except RuntimeError:
        pass  # the loop is closed, so there is no task left to wake
