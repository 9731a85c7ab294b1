"""Tests for the ownership of asyncio locks when another task awaits the operation."""

import asyncio
from typing import cast

import pytest

from broker.client.aio import AsyncLocks
from broker.client.client import Client
from broker.client.locks.calls import LockState
from broker.errors import LockTimeout, NotHolder
from tests.broker.client.locks.simulated_lock_clients import SimulatedLockClients


@pytest.fixture
def town() -> SimulatedLockClients:
    return SimulatedLockClients()


def test_lock_belongs_to_calling_task(town: SimulatedLockClients) -> None:
    """`gather`, and `wait_for` before Python 3.12, await the operation in another task."""

    async def main() -> None:
        locks = AsyncLocks(cast(Client, town))
        first, second = locks.lock("a"), locks.lock("b", "shared")
        token = await asyncio.create_task(first.acquire())
        assert first.check() == token
        await asyncio.gather(first.acquire(), second.acquire())
        assert first.held and second.held and town.held == 2
        await asyncio.wait_for(second.upgrade(), 60)
        assert second.mode == "exclusive"
        await asyncio.wait_for(second.downgrade(), 60)
        await asyncio.gather(first.release(), first.release(), second.release())
        assert first.state is LockState.FREE and town.held == 0

    asyncio.run(main())


def test_each_task_is_separate_owner(town: SimulatedLockClients) -> None:
    async def main() -> None:
        lock = AsyncLocks(cast(Client, town)).lock("a")

        async def another() -> None:
            with pytest.raises(LockTimeout):
                await lock.acquire(wait=0)
            with pytest.raises(NotHolder):
                await lock.release()

        async with lock:
            await asyncio.create_task(another())
            lock.check()
        assert town.held == 0

    asyncio.run(main())
