"""Runs a few seeds of the lock simulation and verifies that its checkers detect known bugs.

To run more seeds, use `make sim LEVEL=locks SEEDS=1-1000`.
"""

import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.shard.opening import new_machine
from broker.server.services import MACHINES
from broker.services.locks.views import mode_word
from broker.wire.commands import LeaseOpen, LockAcquire, LockBreak
from broker.wire.effects import Reply
from broker.wire.locks import LockHolder, LockOutcome, LockView, LockWaiter, Mode, Party
from tests.chaos.histories.recorder import Recorder, lock_name
from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import hunt
from tests.simulation.locks.ledger import VHOST, LockChecker
from tests.simulation.locks.plan import Lock
from tests.simulation.locks.scenario import LocksScenario, run
from tests.simulation.locks.waits import stuck
from tests.simulation.slices import SLICES

CHAOS_MS = 12_000


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_lock_invariants_hold_under_faults() -> None:
    seen: dict[str, int] = {}
    for seed in SLICES["locks"]:
        for what, count in run(seed, CHAOS_MS).seen.items():
            seen[what] = seen.get(what, 0) + count
    assert seen["grants"] > 300
    assert seen["grants after a wait"] > 50
    assert seen["victims of deadlocks"] > 2
    assert seen["expired leases"] > 10
    assert seen["writes rejected by fencing"] > 0
    assert not seen["locks with an inconclusive check"]


def test_hold_that_one_entry_grants_and_breaks_is_not_a_violation() -> None:
    machine = new_machine(Config(), MACHINES, 1)
    checker = LockChecker(1, machine, [Lock("shop", "till", 0, 0)], lambda *_: None)
    session, place = 7, (VHOST, "shop", "till")
    commands = [
        LeaseOpen(session, 1, 1, lease=1, ttl_ms=1000),
        LockAcquire(session, 2, 1, 1, *place, Mode.EXCLUSIVE, 0, 1, 0, 0, ""),
        LockBreak(session, 3, 1, *place, token=0),
    ]
    replies = [each.value for each in machine.apply(1, 0, commands) if type(each) is Reply]
    checker.check_entry(commands)
    outcome, token, *_ = replies[0]
    assert outcome == LockOutcome.GRANTED
    assert checker.broken == {lock_name("shop", "till"): token}


@pytest.mark.parametrize(("unsound", "until"), [({"n1"}, 0), (set(), 485)])
def test_late_response_does_not_revive_lease_that_a_fast_clock_expired(unsound, until) -> None:
    scene, recorder = LocksScenario(1), Recorder("l1/1")
    scene.recorders.append(recorder)
    scene.checker.leaders[1, 1] = "n1"
    scene.unsound |= unsound
    recorder.sent(p.OpenLease(seq=1, domain="shop", lease=7, ttl_ms=500), now=0, own=0)
    scene.lease_ends(shard=1, term=1, session=recorder.session, lease=7)
    recorder.received(p.Replied(1, 1), now=10)
    assert recorder.until == {7: until}


@pytest.mark.slow
def test_seed_is_deterministic() -> None:
    first, second = LocksScenario(6, 3_000), LocksScenario(6, 3_000)
    assert first.run() == second.run()
    assert first.world.trace == second.world.trace
    assert [r.operations() for r in first.recorders] == [r.operations() for r in second.recorders]


EXPECTED_VIOLATIONS = {
    "lock_tokens_by_the_clock_alone": "tokens only grow",
    "lock_one_permit_too_many": "mutual exclusion",
    "lock_given_to_nobody_after_a_release": "no waiter on an available lock",
    "lock_late_grant_is_believed": "no success after the deadline",
}
"""A sample of the mutants, with the invariant each violates. `make mutants` runs them all."""


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED_VIOLATIONS)
def test_simulation_detects_lock_mutant(name: str) -> None:
    assert hunt(MUTANTS[name], seeds=20, innocent_too=False).checker == EXPECTED_VIOLATIONS[name]


# --- deadlock detection -------------------------------------------------------------------


def _lock(
    name: str, holders: list[int], waiters: list[tuple[int, Mode]], mode: Mode, limit: int = 0
) -> LockView:
    """Build a lock view in which each owner is a session with one agent."""
    return LockView(
        vhost="/",
        domain="",
        name=name,
        shard=1,
        mode=mode_word(mode),
        limit=limit,
        held=len(holders),
        waiting=len(waiters),
        holders=[
            LockHolder(by=_party(owner), count=1, token=1, since_ms=0, held_ms=0, lease=1)
            for owner in holders
        ],
        waiters=[
            LockWaiter(by=_party(owner), mode=mode_word(wish), request=1, since_ms=0, waited_ms=0)
            for owner, wish in waiters
        ],
    )


def _party(owner: int) -> Party:
    return Party(session=owner, agent=0)


S, X, P = Mode


def test_wait_chain_without_cycle_is_not_stuck() -> None:
    assert not stuck([_lock("a", [1], [(2, X), (3, S)], X), _lock("b", [2], [(4, X)], X)])


def test_owners_in_or_behind_wait_cycle_are_stuck() -> None:
    views = [_lock("a", [1], [(2, X), (3, S)], X), _lock("b", [2], [(1, X)], X)]
    assert stuck(views) == {(1, 0), (2, 0), (3, 0)}


def test_two_shared_holders_are_stuck_if_both_upgrade() -> None:
    assert stuck([_lock("a", [1, 2], [(1, X), (2, X)], S)]) == {(1, 0), (2, 0)}
    assert not stuck([_lock("a", [1], [(1, X), (2, X)], S)])


def test_permit_waiter_is_not_stuck_if_enough_holders_can_proceed() -> None:
    circle = _lock("a", [1], [(2, X)], X)
    assert not stuck([circle, _lock("p", [2, 3], [(1, P)], P, limit=2)])
    assert stuck([circle, _lock("p", [2], [(1, P)], P, limit=1)]) == {(1, 0), (2, 0)}
