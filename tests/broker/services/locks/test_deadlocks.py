"""Tests for deadlock detection and for the bounds, cost and determinism of `LockMachine`."""

import gc
import os
import subprocess
import sys
import tracemalloc
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from broker.services.locks import machine as locks
from broker.services.locks.deadlocks import REPORTED_STEPS_MAX
from broker.services.locks.grants import DEADLOCKS_MAX, ENDED_MAX, VICTIMS_MAX
from broker.services.locks.machine import LockMachine
from broker.services.locks.metrics import LockCounts
from broker.services.locks.registry import INDEXED_HOLDERS_MAX
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.locks import LockOutcome
from tests.broker.services.locks.lock_model import P, S, X
from tests.broker.services.locks.lock_walk import LockWalk, machine
from tests.simulation.slices import SLICES
from tests.support.traced import events_of

ROOT = Path(__file__).resolve().parents[4]
HELD_BYTES_MAX = 500
"""Memory budget for a lock with one holder and an 18-character name."""
WALKS = SLICES["lock walks"]
START_MS = 1_700_000_000_000


class Locker:
    """A shard state machine with several sessions, each with one lease."""

    def __init__(self, sessions: int = 4) -> None:
        self.machine = machine()
        self.index = self.seq = 0
        self.now = START_MS
        for session in range(1, sessions + 1):
            self.do(c.LeaseOpen(*self.head(session), 1, 1000))

    def head(self, session: int) -> tuple[int, int, int]:
        self.seq += 1
        return session, self.seq, max(0, self.seq - 500)

    def do(self, *commands: Any) -> list[Any]:
        self.index += 1
        return self.machine.apply(self.index, self.now, list(commands))

    def acquire(
        self,
        session: int,
        name: str,
        mode: int = X,
        *,
        limit: int = 0,
        agent: int = 0,
        wait: int = -1,
    ) -> c.LockAcquire:
        lock = ("/", "", name, mode, limit, agent, wait, 0, "")
        return c.LockAcquire(*self.head(session), 1, *lock)

    def lock(self, session: int, name: str, mode: int = X, **more: int) -> Any:
        """Request a lock and return the reply value or the rejection."""
        answer = self.do(self.acquire(session, name, mode, **more))[0]
        return answer.value if isinstance(answer, e.Reply) else answer

    def unlock(self, session: int, name: str, agent: int = 0) -> c.LockRelease:
        return c.LockRelease(*self.head(session), "/", "", name, agent, 0)


# --- counters -----------------------------------------------------------------------------


def test_locks_count_as_lost_when_lease_expires_but_not_when_it_is_closed() -> None:
    locker = Locker()
    mine = locker.machine[LockMachine]
    for session, other in ((1, 2), (3, 4)):
        locker.lock(session, f"a{session}")
        locker.lock(session, f"b{session}")
        locker.lock(other, f"c{session}")
        locker.lock(session, f"c{session}")
    locker.machine[LockMachine].take_counts()
    lease = mine.lease(1, 1)
    assert lease is not None
    locker.do(c.LeaseExpire(1, 1, lease.renewals - 1))  # ignored: the lease was renewed since
    assert locker.machine[LockMachine].take_counts() == LockCounts()
    locker.do(c.LeaseExpire(1, 1, lease.renewals))
    counts = locker.machine[LockMachine].take_counts()
    assert (counts.expirations, counts.lost, counts.broken, sum(counts.waits.within)) == (
        1,
        3,
        0,
        1,
    )
    locker.do(c.LeaseClose(*locker.head(3), 1))
    counts = locker.machine[LockMachine].take_counts()
    assert (counts.expirations, counts.lost, counts.broken, sum(counts.waits.within)) == (
        0,
        0,
        0,
        1,
    )


# --- deadlock detection -------------------------------------------------------------------


@pytest.mark.slow
def test_deadlock_detection_matches_reference_model() -> None:
    counts: Counter[str] = Counter()
    for seed in WALKS:
        walk = LockWalk(seed)
        walk.run(300)
        counts += walk.counts
    assert counts["DEADLOCK"] > 10 * len(WALKS)
    assert min(counts["circle of 2"], counts["circle of 3"]) > len(WALKS) // 2
    assert min(counts["through a semaphore"], counts["through a place in a queue"]) > 3 * len(WALKS)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(600)
def test_deadlock_detection_matches_model_on_long_walks() -> None:
    for seed in range(10_000, 10_300):
        LockWalk(seed).run(800)


def test_cycle_of_ten_is_detected_cheaply() -> None:
    locker, costs = Locker(10), []
    for ring in range(20):
        for session in range(1, 11):
            locker.lock(session, f"{ring}-{session}", agent=ring)
        for session in range(1, 10):
            assert locker.lock(session, f"{ring}-{session + 1}", agent=ring)[0] == 1
        closing = locker.acquire(10, f"{ring}-1", agent=ring)
        answers = []
        costs.append(events_of(lambda: answers.extend(locker.do(closing)))["line"])  # noqa: B023
        (answer,) = answers
        outcome, token, count, cycle = answer.value
        assert (outcome, token, count) == (LockOutcome.DEADLOCK, 0, 0)
        assert [turn[0] for turn in cycle] == [10, *range(1, 10)]
        assert [turn[3] for turn in cycle] == [f"{ring}-{at}" for at in (1, *range(2, 11))]
        for at, turn in enumerate(cycle):  # each member holds the lock that the previous awaits
            lock = locker.machine[LockMachine].registry.lock("/", "", cycle[at - 1][3])
            assert lock is not None and next(iter(lock.holds())).token == turn[5]
    assert max(costs) < 2000, "lines executed; earlier cycles must not add to them"
    counts = locker.machine[LockMachine].take_counts()
    assert counts.deadlocks == 20


def test_report_of_long_cycle_keeps_only_its_first_and_last_steps() -> None:
    locker, owners = Locker(REPORTED_STEPS_MAX + 6), range(1, REPORTED_STEPS_MAX + 7)
    for session in owners:
        locker.lock(session, f"{session}")
    for session in owners[:-1]:
        locker.lock(session, f"{session + 1}")
    outcome, _, _, cycle = locker.lock(owners[-1], "1")
    assert outcome == LockOutcome.DEADLOCK
    assert [turn[0] for turn in cycle] == [
        owners[-1],
        *owners[: REPORTED_STEPS_MAX - 2],
        owners[-2],
    ]
    assert len(cycle) == REPORTED_STEPS_MAX


def test_permit_wait_deadlocks_only_if_all_holders_are_blocked() -> None:
    """One of two permit holders waits for the requester, but the other can still release."""
    locker = Locker()
    locker.lock(1, "p", P, limit=2)
    locker.lock(2, "p", P, limit=2)
    locker.lock(3, "a")
    assert locker.lock(1, "a")[0] == LockOutcome.WAITING
    assert locker.lock(3, "p", P, limit=2)[0] == LockOutcome.WAITING
    # Block the other holder too: 3 waits for both, and both wait for 3.
    assert locker.lock(2, "b")[0] == LockOutcome.GRANTED
    effects = locker.do(locker.acquire(2, "a"))
    told = [each for each in effects if isinstance(each, e.LockNotification)]
    assert [(each.session, each.outcome) for each in told] == [(3, LockOutcome.DEADLOCK)]
    assert told[0].cycle is not None and [turn.session for turn in told[0].cycle] == [3, 2]


def test_owner_waiting_for_two_locks_deadlocks_if_either_wait_forms_cycle() -> None:
    locker = Locker()
    locker.lock(1, "a")
    locker.lock(2, "b")
    locker.lock(3, "c")
    assert locker.lock(1, "c")[0] == LockOutcome.WAITING  # 3 can still release
    assert locker.lock(1, "b")[0] == LockOutcome.WAITING
    assert locker.lock(2, "a")[0] == LockOutcome.DEADLOCK


def test_upgrade_deadlocks_with_reader_queued_behind_lock_delay() -> None:
    """No holder blocks the upgrade itself, but the reader behind it waits for its owner."""
    locker = Locker()
    lock = ("/", "", "a", S, 0, 0, -1, 50, "")
    locker.lock(1, "a", S)
    locker.do(c.LockAcquire(*locker.head(4), 1, *lock))
    renewals = locker.machine[LockMachine].lease(4, 1)
    assert renewals is not None
    locker.do(c.LeaseExpire(4, 1, renewals.renewals))
    locker.lock(2, "b")
    assert locker.lock(2, "a", S)[0] == LockOutcome.WAITING  # waits for the lock delay to end
    assert locker.lock(1, "b")[0] == LockOutcome.WAITING
    effects = locker.do(c.LockConvert(*locker.head(1), "/", "", "a", 0, X, -1))
    assert [
        (each.session, each.outcome) for each in effects if isinstance(each, e.LockNotification)
    ] == [(2, LockOutcome.DEADLOCK)]


def test_request_that_would_abort_too_many_waiters_fails_with_deadlock() -> None:
    """A writer requests a lock whose many readers all wait for a lock that the writer holds."""
    readers = VICTIMS_MAX + 4
    locker = Locker(readers + 1)
    locker.lock(1, "mine")
    for session in range(2, readers + 2):
        locker.lock(session, "read", S)
        locker.lock(session, "mine")
    answer, *after = locker.do(locker.acquire(1, "read"))
    assert answer.value[0] == LockOutcome.DEADLOCK
    assert [each.outcome for each in after] == [LockOutcome.DEADLOCK] * VICTIMS_MAX
    locker.machine.check()
    assert answer.value[3][0][:2] == (1, 0)


def test_deadlock_through_lock_with_many_holders_is_detected() -> None:
    """The first waiter does not visit every holder, but the search must still find it."""
    locker = Locker(3)
    for agent in range(INDEXED_HOLDERS_MAX + 1):
        locker.lock(2, "read", S, agent=agent)
    locker.lock(3, "a")
    assert locker.lock(3, "read")[0] == LockOutcome.WAITING
    locker.machine.check()
    assert locker.lock(2, "a", agent=5)[0] == LockOutcome.WAITING
    assert locker.machine[LockMachine].request(3, locker.seq - 1)[0] == LockOutcome.DEADLOCK
    for agent in range(INDEXED_HOLDERS_MAX + 1):
        locker.do(locker.unlock(2, "read", agent))
        locker.machine.check()


# --- bounds -------------------------------------------------------------------------------


def test_outcome_and_deadlock_histories_are_bounded() -> None:
    locker = Locker()
    locker.lock(1, "a")
    first = locker.seq + 1
    for _ in range(ENDED_MAX + 1):
        locker.lock(2, "a", wait=1)
        locker.now += 1
        locker.do(c.Tick())
    asked = locker.machine[LockMachine].request
    assert asked(2, first)[0] == LockOutcome.UNKNOWN
    assert asked(2, first + 1)[0] == LockOutcome.TIMEOUT
    locker.lock(2, "b")
    locker.lock(1, "b")
    for _ in range(DEADLOCKS_MAX + 1):
        assert locker.lock(2, "a")[0] == LockOutcome.DEADLOCK
    deadlocks = locker.machine[LockMachine].deadlocks()
    assert len(deadlocks) == DEADLOCKS_MAX
    assert (deadlocks[-1].session, deadlocks[-1].request) == (2, locker.seq)
    other = machine()
    other.restore(locker.machine.snapshot())
    assert other[LockMachine].deadlocks() == deadlocks
    assert other[LockMachine].request(2, locker.seq) == asked(2, locker.seq)


def test_timeouts_per_log_entry_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "DUE_MAX", 3)
    locker = Locker()
    locker.lock(1, "a")
    for agent in range(5):
        locker.lock(2, "a", agent=agent, wait=10)
    locker.now += 10
    assert len(locker.do(c.Tick())) == 3
    assert locker.machine[LockMachine].due_ms() == locker.now
    assert len(locker.do(c.Tick())) == 2
    assert locker.machine[LockMachine].due_ms() is None


def test_canceled_waits_leave_no_timers() -> None:
    locker = Locker()
    locker.lock(1, "a")
    for _ in range(1000):
        locker.lock(2, "a", wait=1_000_000)
        locker.do(c.LockCancel(*locker.head(2), locker.seq - 1))
        locker.machine.check()  # asserts that at most half of the timers are stale
    assert locker.machine[LockMachine].due_ms() is None


def test_tokens_increase_with_frozen_clock_and_after_restart() -> None:
    locker = Locker()
    tokens = [locker.lock(1, f"{n}")[1] for n in range(3)]
    assert tokens == [START_MS * 1024 + n for n in range(3)]
    for n in range(3):
        locker.do(locker.unlock(1, f"{n}"))
    assert len(locker.machine[LockMachine]) == 0
    other = machine()
    other.restore(locker.machine.snapshot())
    locker.machine = other
    assert locker.lock(1, "0")[1] == tokens[-1] + 1
    locker.now += 1
    assert locker.lock(1, "1")[1] == (START_MS + 1) * 1024


# --- cost ---------------------------------------------------------------------------------


def _filled(held: int, waiting: int) -> Locker:
    locker = Locker(50)
    for at in range(held):
        locker.do(locker.acquire(1 + at % 50, f"order:{at:012d}", agent=at % 8))
    for at in range(waiting):
        wait = 60_000 if at % 2 else -1
        name = f"order:{at % max(1, waiting // 10):012d}"
        locker.do(locker.acquire(1 + at % 50, name, agent=100 + at, wait=wait))
    assert locker.machine[LockMachine].registry.waiters == waiting
    return locker


def _lines(act: Callable[[], object]) -> int:
    """Return the number of Python lines that `act` executes, a load-independent cost."""
    return events_of(act)["line"]


def _turnover(locker: Locker) -> None:
    """Acquire and release 20 locks, with one granted wait and one that times out."""
    for at in range(20):
        locker.do(locker.acquire(1, f"new-{at}", agent=7))
    locker.do(locker.acquire(2, "new-0", agent=7, wait=5))
    locker.do(locker.acquire(3, "new-1", agent=7))
    locker.now += 5
    for at in range(20):
        locker.do(locker.unlock(1, f"new-{at}", 7))
    locker.do(locker.unlock(3, "new-1", 7))
    locker.machine.due_ms()


@pytest.mark.slow
def test_lock_cost_is_independent_of_lock_count() -> None:
    few, many = _filled(0, 0), _filled(20_000, 2_000)
    _turnover(few), _turnover(many)  # warm-up
    alone, among = _lines(lambda: _turnover(few)), _lines(lambda: _turnover(many))
    assert among < 1.2 * alone


def test_wait_cost_is_independent_of_queue_length() -> None:
    locker = Locker(50)
    locker.lock(1, "hot")

    def wait() -> None:
        locker.do(locker.acquire(1 + locker.seq % 50, "hot", agent=locker.seq, wait=60_000))

    for _ in range(10):
        wait()
    first = _lines(wait)
    for _ in range(3_000):
        wait()
    assert _lines(wait) < 1.2 * first


def test_waiting_for_many_holders_is_cheap() -> None:
    locker = Locker(3)
    locker.lock(3, "a")
    for agent in range(3_000):
        locker.do(locker.acquire(1, "read", S, agent=agent))
    assert _lines(lambda: locker.lock(2, "read")) < 300


def test_deadlock_search_visits_only_reachable_owners() -> None:
    locker = _filled(5_000, 500)
    locker.lock(1, "a", agent=9)
    locker.lock(2, "b", agent=9)
    locker.lock(3, "a", agent=9)  # gives session 1 a waiter
    assert _lines(lambda: locker.lock(1, "b", agent=9)) < 500


@pytest.mark.slow
def test_held_lock_stays_within_memory_budget() -> None:
    held = 10_000
    locker = _filled(0, 0)
    gc.collect()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for at in range(held):
            command = locker.acquire(1 + at % 50, f"order:{at:012d}", agent=at % 8)
            locker.do(c.decode(c.encode(command)))
        for session in range(1, 51):  # raise the floors to discard stored replies
            floor = locker.seq + 1
            locker.do(c.LeaseOpen(session, floor, floor, 1, 1000))
            locker.seq += 1
        del command
        gc.collect()
        each = (tracemalloc.get_traced_memory()[0] - before) / held
    finally:
        tracemalloc.stop()
    assert len(locker.machine[LockMachine]) == held
    assert each < HELD_BYTES_MAX, f"{each:.0f} bytes"


def test_checkpoint_size_per_lock_is_small() -> None:
    empty, full = _filled(0, 0), _filled(5_000, 0)
    for locker in (empty, full):
        for session in range(1, 51):
            floor = locker.seq + 1
            locker.do(c.LeaseOpen(session, floor, floor, 1, 1000))
            locker.seq += 1
    grown = len(full.machine.snapshot()) - len(empty.machine.snapshot())
    assert grown / 5_000 < 60


# --- replicas -----------------------------------------------------------------------------


@pytest.mark.slow
def test_state_is_independent_of_hash_seed() -> None:
    code = (
        "from tests.broker.services.locks.lock_walk import LockWalk\n"
        "for seed in range(3):\n"
        "    walk = LockWalk(seed)\n"
        "    walk.run(300)\n"
        "    print(walk.digest.hexdigest(), walk.machine.state_hash().hex())\n"
    )
    said = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            capture_output=True,
            check=True,
            timeout=60,
        ).stdout
        for seed in ("1", "2")
    ]
    assert said[0] == said[1] and len(said[0].splitlines()) == 3
