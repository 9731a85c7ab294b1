"""Tests that the checker accepts a correct simulated lock and detects each injected bug."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.chaos.histories.check import check
from tests.chaos.histories.history import NEVER, End, History, Kind, Lease, Mode
from tests.chaos.histories.reference import BUGS, Run
from tests.chaos.histories.rules import new_tokens


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32), clients=st.integers(1, 7), locks=st.integers(1, 3))
@settings(deadline=None, max_examples=150)
def test_histories_of_correct_lock_are_accepted(seed: int, clients: int, locks: int) -> None:
    verdict = check(Run(seed, clients=clients, locks=locks).history())
    assert not verdict.objections, verdict.objections
    assert not verdict.undecided


@pytest.mark.parametrize("bug", BUGS)
def test_injected_bug_is_detected_within_few_seeds(bug: str) -> None:
    for seed in range(60):
        run = Run(seed, bug)
        if check(run.history()).objections or run.register.lost:
            return
    pytest.fail(f"the bug {bug!r} was not detected")


def test_simulation_covers_failures_reentrancy_and_upgrades() -> None:
    histories = [Run(seed).history() for seed in range(40)]
    ends = {operation.end for each in histories for operation in each.operations}
    assert ends >= {End.DONE, End.BUSY, End.LOST, End.REFUSED, End.UNKNOWN}
    assert any(lease.gone < NEVER for each in histories for lease in each.leases.values())
    again = [o for each in histories for o in each.operations if o.granted and o.count > 1]
    assert again
    assert any(o.kind is Kind.CONVERT and o.granted for each in histories for o in each.operations)


# --- mutations of valid histories ---------------------------------------------------------


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32), pick=st.randoms(use_true_random=False))
@settings(deadline=None, max_examples=60)
def test_second_grant_during_exclusive_hold_is_rejected(seed: int, pick: Random) -> None:
    history = Run(seed).history()
    held = [o for o in history.operations if o.granted and o.mode is Mode.EXCLUSIVE]
    held = [o for o in held if _released_later(history, o)]
    if not held:
        return
    hold = pick.choice(held)
    stranger = hold._replace(
        kind=Kind.ACQUIRE,
        owner="stranger",
        lease="stranger",
        began=hold.ended + 0.001,
        ended=hold.ended + 0.002,
        token=hold.token + 1000,
        count=1,
        queued=NEVER,
    )
    history.leases["stranger"] = Lease("stranger", NEVER)
    assert check(History([*history.operations, stranger], history.leases, [])).objections


def _released_later(history: History, hold: object) -> bool:
    return any(
        o.kind is Kind.RELEASE
        and (o.owner, o.lock, o.token) == (hold.owner, hold.lock, hold.token)  # type: ignore[attr-defined]
        and o.began > hold.ended + 1  # type: ignore[attr-defined]
        and o.end is End.DONE
        for o in history.operations
    )


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32))
@settings(deadline=None, max_examples=60)
def test_swapped_tokens_are_rejected(seed: int) -> None:
    history = Run(seed).history()
    grants = sorted(new_tokens(history.operations), key=lambda o: o.token)
    pairs = [(a, b) for a in grants for b in grants if a.ended < b.began and a.token < b.token]
    if not pairs:
        return
    first, then = pairs[0]
    changed = [
        o._replace(token=then.token)
        if o is first
        else o._replace(token=first.token)
        if o is then
        else o
        for o in history.operations
    ]
    assert check(history._replace(operations=changed)).objections


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32))
@settings(deadline=None, max_examples=60)
def test_wrong_hold_count_is_rejected(seed: int) -> None:
    history = Run(seed).history()
    for place, operation in enumerate(history.operations):
        if operation.kind is Kind.RELEASE and operation.end is End.DONE:
            history.operations[place] = operation._replace(count=operation.count + 1)
            assert check(history).objections
            return
