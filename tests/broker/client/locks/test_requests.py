"""Step-by-step tests that lock requests never leak and grants are not trusted for too long."""

import pytest

from broker.client.locks.calls import Acquire, LockState, Stage
from broker.client.locks.errors import lock_timeout_error, lost
from broker.errors import (
    ClientClosed,
    Deadlock,
    LockLost,
    LockTimeout,
    NotFound,
    NotHolder,
    PreconditionFailed,
    RaftMQError,
    ResourceExhausted,
    SessionExpired,
)
from broker.protocol import (
    AcquireLock,
    AskLocks,
    CancelLock,
    CloseLease,
    ConvertLock,
    OpenLease,
    ReleaseLock,
    RenewLeases,
)
from broker.wire.locks import CycleMember, LockOutcome, Mode
from tests.broker.client.locks.lock_harness import (
    SHARD,
    TTL_MS,
    WAITING,
    LockHarness,
    LossRecorder,
    granted,
)

BEAT_MS = TTL_MS // 3
LASTS_MS = TTL_MS * 99 // 100 - 10


@pytest.fixture
def scene() -> LockHarness:
    return LockHarness()


def failure(ask: Acquire | object) -> RaftMQError:
    error = getattr(ask, "error", None)
    assert isinstance(error, RaftMQError)
    return error


# --- acquire ----------------------------------------------------------------------------------


def test_first_acquire_opens_lease_and_later_ones_reuse_it(scene: LockHarness) -> None:
    first = scene.ask("a")
    lease = scene.one(OpenLease)
    assert (lease.domain, lease.ttl_ms) == ("", TTL_MS)
    second = scene.ask("b", agent=2)
    assert scene.take_sent() == []
    scene.answer(lease, SHARD)
    a, b = scene.take_sent()
    assert (a.name, a.lease, a.agent, a.wait_ms) == ("a", lease.lease, 1, -1)
    assert (b.name, b.lease, b.agent) == ("b", lease.lease, 2)
    scene.answer(a, granted(100))
    scene.answer(b, granted(101))
    assert (first.value.token, second.value.token) == (100, 101)
    _, other = scene.held("c", ttl_ms=2 * TTL_MS)
    assert other.lease.number != lease.lease


def test_rejected_lease_fails_waiting_acquire(scene: LockHarness) -> None:
    ask = scene.ask()
    scene.refuse(scene.one(OpenLease), ResourceExhausted("64 leases"))
    assert isinstance(failure(ask), ResourceExhausted)
    scene.ask()
    scene.one(OpenLease)  # the next acquire retries


def test_grant_notification_completes_waiting_acquire(
    scene: LockHarness,
) -> None:
    ask, op = scene.waiting(wait_ms=5_000)
    assert op.wait_ms > 5_000
    scene.news(op.seq, LockOutcome.GRANTED, 500)
    assert ask.value.token == 500
    scene.news(op.seq, LockOutcome.GRANTED, 500)  # a duplicate is ignored
    assert scene.open == {}


def test_notification_that_overtakes_reply_completes_acquire(scene: LockHarness) -> None:
    ask, op = scene.asked()
    scene.news(op.seq, LockOutcome.GRANTED, 500)
    assert ask.value.token == 500
    assert scene.open == {}, "a completed acquire must not be resent"


@pytest.mark.parametrize(
    ("outcome", "kind"),
    [(LockOutcome.BUSY, LockTimeout), (LockOutcome.TIMEOUT, LockTimeout)],
)
def test_ungranted_acquire_raises_timeout_with_hint(
    scene: LockHarness, outcome: LockOutcome, kind: type[RaftMQError]
) -> None:
    ask, op = scene.asked(tries=outcome is LockOutcome.BUSY)
    assert op.wait_ms == (0 if outcome is LockOutcome.BUSY else -1)
    scene.answer(op, (outcome, 0, 0, None))
    error = failure(ask)
    assert isinstance(error, kind) and "client.locks.show('a')" in str(error)
    assert len(scene.part) == 0


def test_deadlock_error_describes_cycle(scene: LockHarness) -> None:
    ask, op = scene.waiting("b", agent=4)
    cycle = (CycleMember(7, 4, "", "b", 1, 41), CycleMember(6, 2, "", "a", 1, 40))
    scene.news(op.seq, LockOutcome.DEADLOCK, 0, cycle)
    error = failure(ask)
    assert isinstance(error, Deadlock)
    assert error.cycle == list(cycle)
    assert (
        "this client's session 7 agent 4 waits for lock 'b' (exclusive), which session 6 agent 2 "
        "holds with token 40; session 6 agent 2 waits for lock 'a' (exclusive), which this "
        "client's session 7 agent 4 holds with token 41"
    ) in str(error)


def test_long_deadlock_cycle_is_truncated_in_message(scene: LockHarness) -> None:
    ask, op = scene.waiting("b", agent=4)
    cycle = tuple(CycleMember(7 + n, 1, "", f"lock {n}", 1, 40 + n) for n in range(500))
    scene.news(op.seq, LockOutcome.DEADLOCK, 0, cycle)
    error = failure(ask)
    assert isinstance(error, Deadlock) and len(error.cycle) == 500
    assert len(str(error)) < 4_000 and "(at least 500 owners in the cycle)" in str(error)


def test_rejection_is_passed_to_caller(scene: LockHarness) -> None:
    ask, op = scene.asked()
    scene.refuse(op, PreconditionFailed("you hold it shared: upgrade it"))
    assert isinstance(failure(ask), PreconditionFailed)
    assert len(scene.part) == 0


def test_acquire_with_missing_lease_is_retried_under_new_lease(scene: LockHarness) -> None:
    ask, op = scene.asked()
    scene.refuse(op, NotFound("lease 1"))
    again = scene.one(OpenLease)
    assert again.lease != op.lease
    scene.answer(again, SHARD)
    acquire = scene.one(AcquireLock)
    assert acquire.lease == again.lease and acquire.seq != op.seq
    scene.answer(acquire, granted(9))
    assert ask.value.token == 9


def test_waiting_acquire_is_retried_after_lease_expiry_unless_timed_out(scene: LockHarness) -> None:
    patient, op = scene.waiting("a", wait_ms=60_000)
    hasty, other = scene.waiting("b", agent=2, wait_ms=100)
    scene.now_ms += 200
    renewal = scene.of(RenewLeases, BEAT_MS - 200 + 1)
    scene.answer(renewal, [False])
    assert isinstance(failure(hasty), LockTimeout)
    assert patient.stage is Stage.LEASE
    scene.answer(scene.one(OpenLease), SHARD)
    again = scene.one(AcquireLock)
    assert again.name == "a" and again.seq not in (op.seq, other.seq)


def test_requests_are_serialized_per_owner_and_lock(scene: LockHarness) -> None:
    """The cluster would reject an owner's second acquire while the first is waiting."""
    first, op = scene.waiting(agent=1)
    second = scene.ask(agent=1)
    third = scene.ask(agent=2)
    (other,) = scene.take_sent()
    assert other.agent == 2 and not third.done
    scene.news(op.seq, LockOutcome.GRANTED, 500)
    assert first.done
    again = scene.one(AcquireLock)
    scene.answer(again, granted(500, 2))
    assert second.value is first.value


@pytest.mark.parametrize("is_swapped", [False, True], ids=["in order", "swapped"])
def test_identical_acquire_is_pipelined_behind_release(
    scene: LockHarness, is_swapped: bool
) -> None:
    ask, hold = scene.held(token=5)
    released, again = scene.release(ask), scene.ask()
    first, second = scene.take_sent()
    assert (type(first), type(second)) == (ReleaseLock, AcquireLock)
    answers = [(first, (0, 0)), (second, granted(6))]
    for op, value in reversed(answers) if is_swapped else answers:
        scene.answer(op, value)
    assert released.done and released.error is None
    assert hold.state(scene.now_ms) is LockState.FREE
    assert again.value.token == 6 and again.value.state(scene.now_ms) is LockState.VALID
    scene.release(again)
    assert scene.one(ReleaseLock).token == 6


def test_hold_is_kept_if_new_acquire_overtakes_release(scene: LockHarness) -> None:
    ask, hold = scene.held(token=5)
    released, again = scene.release(ask), scene.ask()
    first, second = scene.take_sent()
    scene.answer(second, granted(5, 2))
    scene.answer(first, (1, 0))
    assert released.value == (1, 0) and again.value is hold
    assert hold.state(scene.now_ms) is LockState.VALID
    scene.release(again)
    scene.answer(scene.one(ReleaseLock), (0, 0))
    assert hold.state(scene.now_ms) is LockState.FREE and len(scene.part) == 0


def test_acquire_in_different_mode_waits_for_release_reply(scene: LockHarness) -> None:
    """If it arrived first, it could be rejected as an upgrade or for its limit."""
    ask, _ = scene.held(mode=Mode.SHARED)
    scene.release(ask)
    again = scene.ask(mode=Mode.EXCLUSIVE)
    scene.answer(scene.one(ReleaseLock), (0, 0))
    scene.answer(scene.one(AcquireLock), granted(101))
    assert again.value.token == 101
    scene.convert(again.value, Mode.SHARED)
    scene.answer(scene.one(ConvertLock), granted(101))
    scene.release(again)
    scene.ask(mode=Mode.EXCLUSIVE)
    assert type(scene.one(ReleaseLock)) is ReleaseLock, "it is held shared now"


def test_acquire_of_other_lock_waits_for_pending_releases(scene: LockHarness) -> None:
    """Otherwise the owner would appear to hold and wait, which could be taken for a deadlock."""
    outer, _ = scene.held("a")
    inner, op = scene.asked("a")
    scene.answer(op, granted(100, 2))
    scene.release(inner)
    scene.release(outer)
    elsewhere, other = scene.ask("b"), scene.ask("b", agent=2)
    first, second, of_other = scene.take_sent()
    assert (type(first), type(second)) == (ReleaseLock, ReleaseLock)
    assert (of_other.name, of_other.agent) == ("b", 2)
    scene.answer(second, (1, 0))
    assert scene.take_sent() == []
    scene.answer(first, (0, 0))
    op = scene.one(AcquireLock)
    assert (op.name, op.agent) == ("b", 1) and not elsewhere.done and not other.done


def test_acquire_after_release_uses_its_own_ttl(scene: LockHarness) -> None:
    short, _ = scene.held()
    long, op = scene.asked(ttl_ms=10 * TTL_MS)
    scene.answer(op, granted(100, 2))
    scene.release(short)
    scene.release(long)
    again = scene.ask(ttl_ms=10 * TTL_MS)
    for op in scene.take_sent():
        scene.answer(op, (0, 0))
    scene.answer(scene.one(OpenLease), SHARD)
    scene.answer(scene.one(AcquireLock), granted(101))
    assert again.value.lease.ttl_ms == 10 * TTL_MS


def test_loss_is_not_reported_after_release(scene: LockHarness) -> None:
    ear = LossRecorder()
    outer, _ = scene.held(ear=ear)
    inner, op = scene.asked(ear=ear)
    scene.answer(op, granted(100, 2))
    scene.release(inner)
    scene.release(outer)
    scene.now_ms += LASTS_MS + 1
    scene.take_sent()
    assert ear.heard == []


def test_abandoned_grant_is_released_before_next_acquire(scene: LockHarness) -> None:
    given_up, op = scene.asked(mode=Mode.SHARED)
    scene.part.drop(given_up)
    again = scene.ask()
    scene.answer(op, granted(100))
    scene.answer(scene.one(ReleaseLock), (0, 0))
    scene.answer(scene.one(AcquireLock), granted(101))
    assert again.value.mode is Mode.EXCLUSIVE


def test_pipelined_acquire_can_wait_and_be_abandoned(scene: LockHarness) -> None:
    ask, _ = scene.held()
    scene.release(ask)
    again = scene.ask()
    first, second = scene.take_sent()
    scene.answer(first, (0, 0))
    scene.answer(second, WAITING)
    scene.part.drop(again)
    scene.answer(scene.one(CancelLock), (LockOutcome.CANCELLED, 0, 0, None))
    assert len(scene.part) == 0


def test_grant_under_expired_lease_is_retried(scene: LockHarness) -> None:
    scene.held("b", agent=2)
    scene.take_sent(BEAT_MS - 1)
    ask, op = scene.asked("a")
    scene.answer(scene.of(RenewLeases, 1), [False])
    scene.answer(op, granted(7))
    assert not ask.done
    scene.answer(scene.one(OpenLease), SHARD)
    scene.answer(scene.one(AcquireLock), granted(9))
    assert ask.value.token == 9


def test_new_token_reveals_lost_hold(scene: LockHarness) -> None:
    """The grant arrives before the notification of the loss."""
    ear = LossRecorder()
    _, hold = scene.held(token=5, ear=ear)
    again, op = scene.asked()
    scene.answer(op, granted(8))
    assert hold.state(scene.now_ms) is LockState.EXPIRED and len(ear.heard) == 1
    assert again.value is not hold and again.value.token == 8
    assert again.value.state(scene.now_ms) is LockState.VALID


# --- abandoned requests -----------------------------------------------------------------------


def test_acquire_abandoned_before_being_sent_leaves_no_state(scene: LockHarness) -> None:
    ask = scene.ask()
    lease = scene.one(OpenLease)
    scene.part.drop(ask)
    scene.answer(lease, SHARD)
    assert scene.take_sent() == []
    assert ask.done and len(scene.part) == 0


def test_abandoned_acquire_releases_late_grant(scene: LockHarness) -> None:
    ask, op = scene.asked()
    scene.part.drop(ask)
    assert scene.take_sent() == [], "a cancel could overtake the acquire, and find nothing"
    scene.answer(op, granted(77))
    release = scene.one(ReleaseLock)
    assert (release.name, release.agent, release.token) == ("a", 1, 77)
    scene.answer(release, (0, 1))
    assert len(scene.part) == 0


def test_abandoned_acquire_cancels_wait(scene: LockHarness) -> None:
    ask, op = scene.asked()
    scene.part.drop(ask)
    scene.answer(op, WAITING)
    cancel = scene.one(CancelLock)
    assert cancel.request == op.seq
    scene.answer(cancel, (LockOutcome.CANCELLED, 0, 0, None))
    assert len(scene.part) == 0 and ask.done


@pytest.mark.parametrize("told_first", [True, False])
def test_lock_is_released_if_cancellation_arrives_after_grant(
    scene: LockHarness, told_first: bool
) -> None:
    ask, op = scene.waiting()
    scene.part.drop(ask)
    cancel = scene.one(CancelLock)
    if told_first:
        scene.news(op.seq, LockOutcome.GRANTED, 80)
    scene.answer(cancel, granted(80))
    if not told_first:
        scene.news(op.seq, LockOutcome.GRANTED, 80)
    release = scene.one(ReleaseLock)
    assert release.token == 80
    scene.answer(release, (0, 1))
    assert len(scene.part) == 0 and scene.open == {}


def test_lock_is_released_once_if_acquire_is_abandoned_after_grant(scene: LockHarness) -> None:
    """This happens if the caller is interrupted right after the grant."""
    ask, _ = scene.held(token=5)
    scene.part.drop(ask)
    scene.part.drop(ask)
    scene.answer(scene.one(ReleaseLock), (0, 1))
    assert scene.take_sent() == [] and len(scene.part) == 0


def test_abandoning_twice_cancels_once(scene: LockHarness) -> None:
    ask, _ = scene.waiting()
    scene.part.drop(ask)
    scene.part.drop(ask)
    scene.one(CancelLock)


def test_abandoning_during_release_releases_once(scene: LockHarness) -> None:
    ask, _ = scene.held()
    scene.release(ask)
    scene.one(ReleaseLock)
    scene.part.drop(ask)
    assert scene.take_sent() == []


def test_next_acquire_waits_until_abandoned_one_is_canceled(scene: LockHarness) -> None:
    ask, _ = scene.waiting()
    scene.part.drop(ask)
    cancel = scene.one(CancelLock)
    again = scene.ask()
    assert scene.take_sent() == []
    scene.answer(cancel, (LockOutcome.CANCELLED, 0, 0, None))
    scene.answer(scene.one(AcquireLock), granted(6))
    assert again.value.token == 6


def test_abandoned_reentrant_acquire_keeps_outer_hold(scene: LockHarness) -> None:
    _, hold = scene.held(token=5)
    inner, op = scene.asked()
    assert op.lease == hold.lease.number
    scene.part.drop(inner)
    scene.answer(op, granted(5, 2))
    scene.answer(scene.one(ReleaseLock), (1, 1))
    assert hold.state(scene.now_ms) is LockState.VALID and not hold.over


# --- release and convert ----------------------------------------------------------------------


def test_hold_ends_with_last_release(scene: LockHarness) -> None:
    outer, hold = scene.held(token=5)
    inner, op = scene.asked(ttl_ms=3 * TTL_MS)
    assert op.lease == hold.lease.number, "a hold keeps its original lease"
    scene.answer(op, granted(5, 2))
    release = scene.release(inner)
    scene.answer(scene.one(ReleaseLock), (1, 1))
    assert release.value == (1, 1) and hold.state(scene.now_ms) is LockState.VALID
    scene.release(outer)
    scene.answer(scene.one(ReleaseLock), (0, 1))
    assert hold.state(scene.now_ms) is LockState.FREE and len(scene.part) == 0


def test_requests_on_lost_hold_fail_immediately(scene: LockHarness) -> None:
    first, hold = scene.held(mode=Mode.SHARED)
    seconds = []
    for count in (2, 3):
        ask, op = scene.asked(mode=Mode.SHARED)
        scene.answer(op, granted(100, count))
        seconds.append(ask)
    releasing = scene.release(first)
    asks = [*(scene.release(each) for each in seconds), scene.convert(hold, Mode.EXCLUSIVE)]
    for op in scene.take_sent():
        assert type(op) is ReleaseLock
        scene.refuse(op, PreconditionFailed("the lock is not held"))
    assert all(isinstance(failure(each), LockLost) for each in (releasing, *asks))
    assert scene.take_sent() == [] and len(scene.part) == 0


def test_released_hold_is_forgotten(scene: LockHarness) -> None:
    ear = LossRecorder()
    ask, hold = scene.held(ear=ear)
    scene.release(ask)
    scene.answer(scene.one(ReleaseLock), (0, 1))
    scene.news(hold.seq, LockOutcome.LOST)
    assert ear.heard == [] and hold.state(scene.now_ms) is LockState.FREE
    assert scene.part._by_seq == {}


def test_rejected_release_raises_lock_lost(scene: LockHarness) -> None:
    ear, other = LossRecorder(), LossRecorder()
    first, hold = scene.held(ear=ear)
    _, op = scene.asked(ear=other)
    scene.answer(op, granted(100, 2))
    release = scene.release(first)
    scene.refuse(scene.one(ReleaseLock), PreconditionFailed("session 9 holds it with token 200"))
    error = failure(release)
    assert isinstance(error, LockLost) and "session 9 holds it" in str(error)
    assert hold.state(scene.now_ms) is LockState.EXPIRED
    assert (len(ear.heard), len(other.heard)) == (0, 1), (
        "the releasing caller gets the error instead"
    )


def test_upgrade_changes_token_and_request_id_of_hold(scene: LockHarness) -> None:
    ask, op = scene.asked(mode=Mode.SHARED)
    scene.answer(op, granted(5))
    hold = ask.value
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.answer(convert, WAITING)
    assert not upgrade.is_done() and hold.token == 5
    scene.news(convert.seq, LockOutcome.GRANTED, 8)
    assert upgrade.is_done() and (hold.token, hold.mode) == (8, Mode.EXCLUSIVE)
    scene.news(op.seq, LockOutcome.LOST)
    assert hold.state(scene.now_ms) is LockState.VALID
    down = scene.convert(hold, Mode.SHARED)
    scene.answer(scene.one(ConvertLock), granted(8))
    assert down.done and (hold.token, hold.mode) == (8, Mode.SHARED)
    scene.news(convert.seq, LockOutcome.BROKEN)
    assert hold.state(scene.now_ms) is LockState.EXPIRED


def test_deadlocked_upgrade_keeps_shared_hold(scene: LockHarness) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    cycle = [(7, 1, "", "a", 1, 100), (8, 1, "", "a", 1, 99)]
    scene.answer(scene.one(ConvertLock), (LockOutcome.DEADLOCK, 0, 0, cycle))
    assert isinstance(failure(upgrade), Deadlock)
    assert hold.state(scene.now_ms) is LockState.VALID and hold.mode is Mode.SHARED


@pytest.mark.parametrize(
    ("mode", "to", "outcome"),
    [
        (Mode.SHARED, Mode.EXCLUSIVE, LockOutcome.BUSY),
        (Mode.SHARED, Mode.EXCLUSIVE, LockOutcome.TIMEOUT),
        (Mode.EXCLUSIVE, Mode.SHARED, LockOutcome.TIMEOUT),
    ],
)
def test_failed_conversion_error_names_current_mode(
    scene: LockHarness, mode: Mode, to: Mode, outcome: LockOutcome
) -> None:
    _, hold = scene.held(mode=mode)
    convert = scene.convert(hold, to)
    scene.answer(scene.one(ConvertLock), (outcome, 0, 1, None))
    assert f"The lock is still held in {mode.name.lower()} mode" in str(failure(convert))


@pytest.mark.parametrize(
    ("mode", "to", "said"),
    [
        (
            Mode.SHARED,
            Mode.EXCLUSIVE,
            "still held in shared mode; if it is upgraded later",
        ),
        (Mode.EXCLUSIVE, Mode.SHARED, "still held in exclusive mode, until the downgrade reaches"),
    ],
)
def test_unanswered_conversion_error_names_current_mode(
    scene: LockHarness, mode: Mode, to: Mode, said: str
) -> None:
    _, hold = scene.held(mode=mode)
    assert said in str(lock_timeout_error(scene.convert(hold, to), 1.0, unanswered=True))


def test_rejected_upgrade_triggers_status_query(scene: LockHarness) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    scene.refuse(scene.one(ConvertLock), PreconditionFailed("you do not hold it"))
    assert isinstance(failure(upgrade), PreconditionFailed)
    scene.answer(scene.one(AskLocks), [(LockOutcome.BROKEN, 0, None)])
    assert hold.state(scene.now_ms) is LockState.EXPIRED


def test_release_waits_for_pending_upgrade(scene: LockHarness) -> None:
    """The upgrade gives the hold a new token, so the release must name that one."""
    ask, hold = scene.held(mode=Mode.SHARED, token=5)
    scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.release(ask)
    assert scene.take_sent() == []
    scene.answer(convert, granted(8))
    assert scene.one(ReleaseLock).token == 8


def test_release_is_sent_before_acquires_that_are_still_queued(scene: LockHarness) -> None:
    outer, _ = scene.held()
    _, op = scene.asked()
    scene.ask()
    scene.release(outer)
    assert scene.take_sent() == []
    scene.answer(op, granted(100, 2))
    assert [type(op) for op in scene.take_sent()] == [ReleaseLock, AcquireLock]


def test_abandoned_upgrade_is_reverted(scene: LockHarness) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.part.drop(upgrade)
    scene.answer(convert, granted(101))
    down = scene.one(ConvertLock)
    assert down.mode == Mode.SHARED
    scene.answer(down, granted(101))
    assert hold.mode is Mode.SHARED


def test_release_is_sent_after_abandoned_upgrade_is_granted(
    scene: LockHarness,
) -> None:
    ask, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.part.drop(upgrade)
    scene.release(ask)
    scene.ask("b")
    scene.answer(convert, granted(101))
    release = scene.one(ReleaseLock)
    assert release.token == 101
    scene.answer(release, (0, Mode.EXCLUSIVE))
    assert scene.one(AcquireLock).name == "b" and len(scene.part) == 1


def test_abandoned_upgrade_is_reverted_after_partial_release(
    scene: LockHarness,
) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    inner, op = scene.asked(mode=Mode.SHARED)
    scene.answer(op, granted(100, 2))
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.part.drop(upgrade)
    scene.release(inner)
    scene.answer(convert, granted(101, 2))
    scene.answer(scene.one(ReleaseLock), (1, Mode.EXCLUSIVE))
    scene.answer(scene.one(ConvertLock), granted(101))
    assert hold.mode is Mode.SHARED and hold.state(scene.now_ms) is LockState.VALID


def test_retried_request_does_not_wait_for_later_release(
    scene: LockHarness,
) -> None:
    """Two threads share an owner: one releases the lock while the other acquires it."""
    first, _ = scene.held()
    second, op = scene.asked(mode=Mode.SHARED)
    release = scene.release(first)
    scene.refuse(op, NotFound("there is no lease"))
    assert isinstance(failure(release), LockLost)
    scene.answer(scene.one(OpenLease), SHARD)
    scene.answer(scene.one(AcquireLock), granted(101))
    assert second.value.token == 101


def test_upgrade_unknown_to_cluster_is_retried(
    scene: LockHarness,
) -> None:
    """The notification was lost and the cluster has forgotten the outcome. The hold is intact."""
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.answer(convert, WAITING)
    scene.part._on_polled_status(convert.seq, LockOutcome.UNKNOWN, 0, None)
    scene.answer(scene.one(ConvertLock), granted(101))
    assert upgrade.value is hold and hold.state(scene.now_ms) is LockState.VALID
    assert (hold.token, hold.mode) == (101, Mode.EXCLUSIVE)


def test_waiting_upgrade_fails_when_hold_is_lost(scene: LockHarness) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.answer(convert, WAITING)
    scene.news(hold.seq, LockOutcome.LOST)
    assert isinstance(failure(upgrade), LockLost)
    scene.news(convert.seq, LockOutcome.LOST)
    assert len(scene.part) == 0


@pytest.mark.parametrize("after_ms", [0, TTL_MS])
def test_upgrade_granted_after_loss_of_hold_fails(scene: LockHarness, after_ms: int) -> None:
    _, hold = scene.held(mode=Mode.SHARED)
    upgrade = scene.convert(hold, Mode.EXCLUSIVE)
    convert = scene.one(ConvertLock)
    scene.now_ms += after_ms
    scene.news(hold.seq, LockOutcome.LOST)
    scene.answer(convert, granted(101))
    assert isinstance(failure(upgrade), LockLost)
    assert AskLocks not in map(type, scene.take_sent(60_000))


# --- lease renewal ----------------------------------------------------------------------------


def test_lease_in_use_is_renewed_three_times_per_ttl(
    scene: LockHarness,
) -> None:
    ask, hold = scene.held()
    for _ in range(4):
        assert not [op for op in scene.take_sent(BEAT_MS - 1) if isinstance(op, RenewLeases)]
        sent = scene.now_ms + 1
        renewal = scene.of(RenewLeases, 1)
        assert renewal.leases == (hold.lease.number,)
        scene.now_ms += 150
        scene.answer(renewal, [True])
        assert hold.lease.deadline_ms == sent + LASTS_MS, "must count from the request"
        scene.now_ms -= 150
    scene.release(ask)
    scene.answer(scene.one(ReleaseLock), (0, 1))
    closing = scene.one(CloseLease, TTL_MS // 2)
    scene.answer(closing, None)
    assert scene.take_sent(10 * TTL_MS) == [] and scene.part.due_ms(True) is None


def test_leases_of_one_domain_are_renewed_together(scene: LockHarness) -> None:
    _, first = scene.held("a")
    _, second = scene.held("b", agent=2, ttl_ms=TTL_MS + 3)
    _, third = scene.held("c", agent=3, domain="other")
    renewals = scene.take_sent(BEAT_MS)
    assert sorted((op.domain, op.leases) for op in renewals) == [
        ("", (first.lease.number, second.lease.number)),
        ("other", (third.lease.number,)),
    ]


def test_acquire_renews_its_lease(scene: LockHarness) -> None:
    _, hold = scene.held("a")
    scene.now_ms += 1_000
    sent = scene.now_ms
    _, op = scene.asked("b", agent=2)
    scene.now_ms += 500
    scene.answer(op, WAITING)
    assert hold.lease.deadline_ms == sent + LASTS_MS
    assert not [each for each in scene.take_sent(BEAT_MS - 501) if isinstance(each, RenewLeases)]
    scene.of(RenewLeases, 1)


def test_long_lease_is_not_renewed_with_short_one(scene: LockHarness) -> None:
    _, short = scene.held("a", ttl_ms=900)
    scene.held("b", agent=2, ttl_ms=90_000)
    assert scene.one(RenewLeases, 300).leases == (short.lease.number,)


def test_hold_past_deadline_is_in_jeopardy_until_renewed(
    scene: LockHarness,
) -> None:
    ear = LossRecorder()
    _, hold = scene.held(ear=ear)
    first, late = hold.lease.deadline_ms, scene.one(RenewLeases, BEAT_MS)
    scene.now_ms = first - 1
    assert hold.state(scene.now_ms) is LockState.VALID
    scene.now_ms = first
    assert hold.state(scene.now_ms) is LockState.JEOPARDY
    scene.take_sent()
    assert len(ear.heard) == 1 and "was not renewed" in ear.heard[0]
    # Other operations under the lease no longer renew it.
    _, op = scene.asked("b", agent=2)
    scene.answer(op, WAITING)
    assert hold.state(scene.now_ms) is LockState.JEOPARDY
    scene.answer(late, [True])
    assert hold.state(scene.now_ms) is LockState.VALID
    scene.now_ms = hold.lease.deadline_ms
    scene.take_sent()
    assert len(ear.heard) == 1, "notified twice"


def test_inconclusive_renewal_is_retried(scene: LockHarness) -> None:
    _, hold = scene.held()
    before = hold.lease.deadline_ms
    scene.answer(scene.one(RenewLeases, BEAT_MS), [None])
    assert hold.lease.deadline_ms == before and hold.state(scene.now_ms) is LockState.VALID
    again = scene.one(RenewLeases, 200)
    scene.answer(again, [True])
    assert hold.lease.deadline_ms == scene.now_ms + LASTS_MS


def test_expired_lease_loses_its_holds(scene: LockHarness) -> None:
    ear = LossRecorder()
    first, hold = scene.held("a", ear=ear)
    _, op = scene.asked("a", ear=ear)
    scene.answer(op, granted(100, 2))
    scene.answer(scene.one(RenewLeases, BEAT_MS), [False])
    assert hold.state(scene.now_ms) is LockState.EXPIRED
    assert len(ear.heard) == 1 and "its lease expired" in ear.heard[0]
    release = scene.release(first)
    assert isinstance(failure(release), LockLost)
    scene.ask()
    scene.one(OpenLease)


@pytest.mark.parametrize("outcome", [LockOutcome.LOST, LockOutcome.BROKEN])
def test_loss_notification_is_final(scene: LockHarness, outcome: LockOutcome) -> None:
    ear = LossRecorder()
    _, hold = scene.held(ear=ear)
    renewal = scene.one(RenewLeases, BEAT_MS)
    scene.news(hold.seq, outcome)
    scene.answer(renewal, [True])
    assert hold.state(scene.now_ms) is LockState.EXPIRED and len(ear.heard) == 1


def test_acquire_granted_past_lease_deadline_completes_after_renewal(scene: LockHarness) -> None:
    ask, op = scene.waiting()
    renewal = scene.of(RenewLeases, BEAT_MS)
    scene.take_sent(TTL_MS)
    scene.news(op.seq, LockOutcome.GRANTED, 9)
    assert not ask.done and ask.stage is Stage.LATE
    (rushed,) = [each for each in scene.take_sent() if isinstance(each, RenewLeases)]
    assert renewal.seq not in scene.open, "its reply would be outdated"
    scene.answer(rushed, [True])
    assert ask.value.token == 9


def test_late_grant_completes_acquire_as_soon_as_renewal_reply_arrives(
    scene: LockHarness,
) -> None:
    ask, op = scene.waiting()
    renewal = scene.of(RenewLeases, BEAT_MS)
    scene.now_ms += LASTS_MS - BEAT_MS  # the process was suspended
    scene.news(op.seq, LockOutcome.GRANTED, 9)
    assert not ask.done
    scene.answer(renewal, [True])
    assert ask.done and ask.value.token == 9


@pytest.mark.parametrize("goes", [True, False])
def test_grant_past_deadline_is_discarded_if_lease_expired(scene: LockHarness, goes: bool) -> None:
    ask, op = scene.waiting()
    scene.take_sent(BEAT_MS)
    scene.take_sent(TTL_MS)
    scene.news(op.seq, LockOutcome.GRANTED, 9)
    (rushed,) = [each for each in scene.take_sent() if isinstance(each, RenewLeases)]
    if goes:
        scene.part.drop(ask)
        scene.one(ReleaseLock)
        return
    scene.answer(rushed, [False])
    assert not ask.done
    scene.answer(scene.one(OpenLease), SHARD)
    scene.answer(scene.one(AcquireLock), granted(11))
    assert ask.value.token == 11


def test_obsolete_renewals_are_not_resent(scene: LockHarness) -> None:
    scene.held()
    for _ in range(12):
        scene.take_sent(BEAT_MS)
    renewals = [op for op in scene.open.values() if isinstance(op, RenewLeases)]
    assert 1 <= len(renewals) <= 4


def test_disconnected_client_sends_nothing_and_detects_jeopardy(scene: LockHarness) -> None:
    ear = LossRecorder()
    _, hold = scene.held(ear=ear)
    scene.in_service = False
    assert scene.take_sent(TTL_MS) == [] and len(ear.heard) == 1
    scene.in_service = True
    scene.part.resumed()
    kinds = {type(op) for op in scene.take_sent()}
    assert kinds == {RenewLeases, AskLocks}
    assert hold.state(scene.now_ms) is LockState.JEOPARDY


def test_expired_idle_lease_is_not_reused(scene: LockHarness) -> None:
    ask, hold = scene.held()
    scene.release(ask)
    scene.answer(scene.one(ReleaseLock), (0, 1))
    scene.in_service = False
    scene.take_sent(TTL_MS)
    scene.in_service = True
    scene.ask()
    assert scene.one(OpenLease).lease != hold.lease.number


# --- lost notifications -----------------------------------------------------------------------


def test_waits_and_holds_are_polled_together_every_two_seconds(scene: LockHarness) -> None:
    _, hold = scene.held("a", ttl_ms=90_000)
    ask, op = scene.waiting("b", agent=2, ttl_ms=90_000)
    question = scene.one(AskLocks, 2_000)
    assert set(question.requests) == {hold.seq, op.seq}
    assert scene.take_sent(2_000) == [], "polled again before the reply"
    answers = {hold.seq: (LockOutcome.GRANTED, 100, None), op.seq: (0, 300, None)}
    scene.answer(question, [answers[each] for each in question.requests])
    assert ask.value.token == 300 and hold.state(scene.now_ms) is LockState.VALID


def test_wait_is_polled_repeatedly(scene: LockHarness) -> None:
    _, op = scene.waiting(ttl_ms=90_000)
    for _ in range(3):
        question = scene.one(AskLocks, 2_000)
        assert question.requests == (op.seq,)
        scene.answer(question, [(LockOutcome.WAITING, 0, None)])


def test_due_ms_returns_next_deadline(scene: LockHarness) -> None:
    """The session's I/O thread sleeps until that deadline."""
    assert scene.part.due_ms(True) is None
    scene.held("a", ttl_ms=90_000)
    assert scene.part.due_ms(True) == scene.now_ms + 10_000, "the hold is polled"
    assert scene.part.due_ms(False) == scene.now_ms + 30_000, "no polling while disconnected"
    scene.waiting("b", agent=2, ttl_ms=90_000)
    assert scene.part.due_ms(True) == scene.now_ms + 2_000
    scene.take_sent(2_000)
    assert scene.part.due_ms(True) == scene.now_ms - 2_000 + 30_000, "then it is renewed"


def test_resync_triggers_immediate_renewal_and_poll(scene: LockHarness) -> None:
    _, hold = scene.held("a")
    scene.held("b", agent=2, domain="other")
    scene.part.on_resync(SHARD + 1, 1)
    assert scene.take_sent() == []
    scene.part.on_resync(SHARD, 1)
    assert {type(op) for op in scene.take_sent(1)} == {RenewLeases, AskLocks}
    (question,) = [op for op in scene.open.values() if isinstance(op, AskLocks) and not op.domain]
    scene.answer(question, [(LockOutcome.BROKEN, 0, None)])
    assert hold.state(scene.now_ms) is LockState.EXPIRED


def test_poll_reply_is_ignored_during_release(scene: LockHarness) -> None:
    ear = LossRecorder()
    ask, hold = scene.held(ear=ear)
    scene.part.resumed()
    question, _ = sorted(scene.take_sent(1), key=lambda op: type(op).__name__)
    release = scene.release(ask)
    scene.answer(question, [(LockOutcome.UNKNOWN, 0, None)])
    assert ear.heard == [] and not hold.lost
    scene.answer(scene.one(ReleaseLock), (0, 1))
    assert release.value == (0, 1)


def test_hold_unknown_to_cluster_is_lost(scene: LockHarness) -> None:
    _, hold = scene.held()
    scene.part.resumed()
    question, _ = sorted(scene.take_sent(1), key=lambda op: type(op).__name__)
    scene.answer(question, [(LockOutcome.UNKNOWN, 0, None)])
    assert hold.state(scene.now_ms) is LockState.EXPIRED


# --- shutdown ---------------------------------------------------------------------------------


def test_close_closes_leases_without_calling_listeners(scene: LockHarness) -> None:
    ear = LossRecorder()
    _, hold = scene.held("a", ear=ear)
    ask, _ = scene.waiting("b", agent=2)
    scene.part.close()
    assert scene.one(CloseLease).lease == hold.lease.number
    assert isinstance(failure(ask), ClientClosed)
    assert hold.state(scene.now_ms) is LockState.EXPIRED and ear.heard == []
    late = scene.ask("c")
    assert isinstance(failure(late), ClientClosed)


def test_close_withdraws_unanswered_requests(scene: LockHarness) -> None:
    scene.held("a")
    scene.of(RenewLeases, BEAT_MS)
    scene.asked("b", agent=2)
    scene.part.close()
    assert {type(op) for op in scene.open.values()} == {CloseLease}


def test_dropped_client_does_not_call_listeners(scene: LockHarness) -> None:
    ear = LossRecorder()
    _, hold = scene.held(ear=ear)
    scene.part.fail(ClientClosed("the client was dropped"))
    assert hold.state(scene.now_ms) is LockState.EXPIRED and ear.heard == []


def test_session_expiry_loses_holds(scene: LockHarness) -> None:
    ear = LossRecorder()
    first, hold = scene.held("a", ear=ear)
    ask, _ = scene.waiting("b", agent=2)
    scene.part.fail(SessionExpired("the session is over"))
    assert isinstance(failure(ask), SessionExpired)
    assert hold.state(scene.now_ms) is LockState.EXPIRED
    (reason,) = ear.heard
    assert "the session is over" in reason and "create a new client" in reason
    scene.sender.fail(SessionExpired("the session is over"))
    assert isinstance(failure(scene.release(first)), SessionExpired)


def test_forked_child_inherits_no_holds(scene: LockHarness) -> None:
    ear = LossRecorder()
    _, hold = scene.held(ear=ear)
    scene.part.after_fork(ClientClosed("this client belongs to the parent process"))
    assert hold.state(scene.now_ms) is LockState.EXPIRED and ear.heard == []
    assert isinstance(lost(hold), NotHolder)
    assert scene.take_sent(TTL_MS) == []


def test_reentrant_hold_is_tracked_by_one_request_id(scene: LockHarness) -> None:
    """Notifications about the owner's later acquires do not affect the hold."""
    _, hold = scene.held()
    for count in range(2, 50):
        inner, op = scene.asked()
        scene.answer(op, granted(100, count))
        scene.release(inner)
        scene.answer(scene.one(ReleaseLock), (1, 1))
    assert scene.part._by_seq == {hold.seq: hold}
