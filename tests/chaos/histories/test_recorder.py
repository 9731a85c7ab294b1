"""Tests for how the recorder turns a session's traffic into a history."""

from broker.protocol import (
    AcquireLock,
    CloseLease,
    LockNews,
    OpenLease,
    ReleaseLock,
    RenewLeases,
    Replied,
    Welcome,
)
from broker.wire.locks import LockOutcome
from tests.chaos.histories.history import NEVER, End
from tests.chaos.histories.recorder import Recorder

TTL_MS = 1000
HELD = (LockOutcome.GRANTED, 50, 1, None)


def recorder() -> Recorder:
    """Return a recorder whose lease 1 was requested at time 0 and confirmed at time 5."""
    found = Recorder("c")
    found.received(Welcome(7, b"", 1, "n1", 1, 0, 0, [], 0), 0)
    found.sent(OpenLease(1, "d", 1, TTL_MS), 0, 0)
    found.received(Replied(1, 3), 5)
    return found


def acquire(seq: int, wait_ms: int = -1) -> AcquireLock:
    return AcquireLock(seq, "d", 1, "l", 1, 0, 0, wait_ms)


def test_lease_is_extended_from_time_renewal_was_first_sent() -> None:
    found = recorder()
    assert found.until[1] == 980
    found.sent(RenewLeases(2, "d", (1,)), 300, 300)
    found.sent(RenewLeases(2, "d", (1,)), 700, 700)
    found.received(Replied(2, [True]), 710)
    assert found.until[1] == 300 + 980


def test_inconclusive_renewal_neither_extends_nor_ends_lease() -> None:
    found = recorder()
    found.sent(RenewLeases(2, "d", (1,)), 300, 300)
    found.received(Replied(2, [None]), 310)
    assert found.until[1] == 980
    assert not found.gone


def test_waiting_acquire_records_when_it_was_queued_and_granted() -> None:
    found = recorder()
    found.sent(acquire(2), 10, 10)
    found.received(Replied(2, (LockOutcome.WAITING, 0, 0, None)), 15)
    found.received(LockNews(3, 2, LockOutcome.GRANTED, 50, None), 40)
    (operation,) = found.operations()
    assert (operation.began, operation.queued, operation.ended) == (10, 15, 40)
    assert (operation.end, operation.token, operation.owner) == (End.DONE, 50, "7.0")
    assert found.is_held("d", "l", 0, 50, 900)
    assert not found.is_held("d", "l", 0, 50, 990)


def test_hold_ends_when_release_is_sent() -> None:
    found = recorder()
    found.sent(acquire(2), 10, 10)
    found.received(Replied(2, HELD), 15)
    found.sent(ReleaseLock(3, "d", "l", 0, 50), 20, 20)
    assert not found.is_held("d", "l", 0, 50, 21)


def test_acquire_has_unknown_outcome_if_lock_is_lost_before_grant_arrives() -> None:
    found = recorder()
    found.sent(acquire(2), 10, 10)
    found.received(LockNews(3, 2, LockOutcome.LOST, 50, None), 2000)
    found.received(Replied(2, HELD), 2001)
    (operation,) = found.operations()
    assert (operation.end, operation.token, operation.ended) == (End.UNKNOWN, 50, NEVER)
    assert not found.faults


def test_different_response_to_resent_operation_is_violation() -> None:
    found = recorder()
    found.sent(acquire(2), 10, 10)
    found.received(Replied(2, HELD), 15)
    found.received(Replied(2, HELD), 16)
    assert not found.faults
    found.received(Replied(2, (LockOutcome.GRANTED, 51, 1, None)), 17)
    assert [rule for rule, _ in found.faults] == ["a repeat has the same answer"]


def test_closed_lease_is_not_extended_by_late_renewal() -> None:
    found = recorder()
    found.sent(RenewLeases(2, "d", (1,)), 300, 300)
    found.sent(CloseLease(3, "d", 1), 310, 310)
    found.received(Replied(2, [True]), 320)
    assert found.until[1] == 310
