"""Tests that each `Leadership` is independent of later ones won by the same candidate."""

import threading
from collections.abc import Callable
from typing import cast

import pytest

from broker.client import Leadership
from broker.client.client import Client
from broker.client.locks.base_lock import BaseLock
from broker.client.locks.calls import HeldLock, LockSpec, LockState
from broker.client.locks.election import Election
from broker.errors import LockLost, NotHolder
from broker.wire.locks import Mode
from tests.broker.client.locks.simulated_lock_clients import SimulatedLockClients

SOON_S = 60.0


@pytest.fixture
def town() -> SimulatedLockClients:
    return SimulatedLockClients()


def candidate(town: SimulatedLockClients, **how: object) -> Election:
    return Election(cast(Client, town), LockSpec("", "a", Mode.EXCLUSIVE, 0, 10_000), **how)  # type: ignore[arg-type]


def test_resigned_leadership_cannot_be_used_after_reelection(town: SimulatedLockClients) -> None:
    election = candidate(town)
    first = election.campaign()
    first.resign()
    town.take("a")
    town.release_other("a")
    second = election.campaign()
    assert second.token > first.token
    assert first.state is LockState.FREE
    with pytest.raises(NotHolder):
        first.check()
    with pytest.raises(NotHolder):
        first.resign()
    assert second.check() == second.token


def test_lost_leadership_stays_lost_after_reelection(town: SimulatedLockClients) -> None:
    election = candidate(town)
    with pytest.raises(LockLost) as caught, election.campaign() as first:  # noqa: PT012
        town.break_("a")
        second = election.campaign()  # for example, in another thread
        assert first.state is LockState.EXPIRED
        with pytest.raises(LockLost):
            first.check()
    assert caught.value.token == first.token != second.token
    assert second.check() == second.token and town.held == 1


def test_on_lost_callback_receives_lost_leadership(
    town: SimulatedLockClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The callback's thread may run only after the candidate has been reelected."""
    again, done = threading.Event(), threading.Event()
    told: list[Leadership] = []
    for_others = BaseLock._lost_lock_factory

    def late(self: BaseLock) -> Callable[[HeldLock], BaseLock]:
        lock_of = for_others(self)

        def lock(hold: HeldLock) -> BaseLock:
            assert again.wait(SOON_S)
            return lock_of(hold)

        return lock

    def resign(leadership: Leadership, _: str) -> None:
        told.append(leadership)
        with pytest.raises(LockLost):
            leadership.resign()
        done.set()

    monkeypatch.setattr(BaseLock, "_lost_lock_factory", late)
    election = candidate(town, on_lost=resign)
    first = election.campaign()
    town.break_("a")
    second = election.campaign()
    again.set()
    assert done.wait(SOON_S)
    assert [leadership.token for leadership in told] == [first.token]
    assert second.leads and town.held == 1


def test_campaigns_of_one_candidate_share_leadership(town: SimulatedLockClients) -> None:
    election = candidate(town)
    first = election.campaign()
    second = election.campaign()
    assert first.token == second.token
    second.resign()
    assert first.state is LockState.FREE and town.held == 0
