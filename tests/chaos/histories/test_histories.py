"""Tests the lock history checker with histories known to be valid or invalid."""

from typing import Any

import pytest

from tests.chaos.histories.check import ORDER, check
from tests.chaos.histories.history import (
    End,
    History,
    Kind,
    Lease,
    Mode,
    Operation,
    Step,
    Write,
)
from tests.chaos.histories.register import FencedRegister

S, X, P = Mode.SHARED, Mode.EXCLUSIVE, Mode.PERMIT
NEVER = float("inf")


def acquire(owner: str, began: float, ended: float, token: int = 0, **more: Any) -> Operation:
    """Return an acquire under a lease named after its owner, granted if `token` is set."""
    end = End.DONE if token else End.UNKNOWN
    fields = {"lock": "l", "lease": owner, "end": end, "token": token, "count": int(token > 0)}
    return Operation(Kind.ACQUIRE, owner=owner, began=began, ended=ended, **{**fields, **more})


def release(owner: str, began: float, ended: float, token: int = 0, **more: Any) -> Operation:
    fields = {"lock": "l", "lease": owner, "end": End.DONE, "token": token}
    return Operation(Kind.RELEASE, owner=owner, began=began, ended=ended, **{**fields, **more})


def convert(owner: str, began: float, ended: float, token: int, **more: Any) -> Operation:
    fields = {"lock": "l", "lease": owner, "end": End.DONE, "token": token, "count": 1}
    return Operation(Kind.CONVERT, owner=owner, began=began, ended=ended, **{**fields, **more})


def history(*operations: Operation, writes: tuple[Write, ...] = (), **leases: float) -> History:
    """Build a history. `leases` gives deadlines by name; other leases never expire."""
    return History(
        list(operations), {name: Lease(name, until) for name, until in leases.items()}, [*writes]
    )


def cycle(*steps: tuple[str, str, Mode, int]) -> tuple[Step, ...]:
    return tuple(Step(*step) for step in steps)


GOOD = {
    "one after the other": history(
        acquire("a", 0, 1, 10), release("a", 2, 3, 10), acquire("b", 2.5, 4, 11)
    ),
    "the release was done before it was confirmed": history(
        acquire("a", 0, 1, 10), release("a", 2, 9, 10), acquire("b", 1, 4, 11)
    ),
    "readers beside each other": history(
        acquire("a", 0, 1, 10, mode=S), acquire("b", 2, 3, 11, mode=S), acquire("c", 0, 4, 12)
    )._replace(leases={"a": Lease("a", 3.5), "b": Lease("b", 3.9)}),
    "a lease ran out": history(acquire("a", 0, 1, 10), acquire("b", 2, 30, 11), a=20),
    "a dead client's grant is in the way until its lease is over": history(
        acquire("a", 0, NEVER), acquire("b", 5, 6, mode=X, end=End.BUSY), acquire("c", 7, 50, 11)
    )._replace(leases={"a": Lease("a", 40)}),
    "a release whose client died was done": history(
        acquire("a", 0, 1, 10), release("a", 2, NEVER, 10, end=End.UNKNOWN), acquire("b", 3, 4, 11)
    ),
    "taken twice, released twice": history(
        acquire("a", 0, 1, 10),
        acquire("a", 2, 3, 10, count=2, mode=S),
        release("a", 4, 5, 10, count=1),
        acquire("b", 5, 6, end=End.BUSY, waits=False),
        release("a", 6, 7, 10, count=0),
        acquire("b", 8, 9, 12),
    ),
    "an upgrade and a downgrade": history(
        acquire("a", 0, 1, 10, mode=S),
        acquire("b", 0, 2, 11, mode=S),
        release("b", 3, 4, 11),
        convert("a", 2, 5, 12),
        convert("a", 6, 7, 12, mode=S),
        acquire("b", 6, 8, 13, mode=S),
    ),
    "permits": history(
        acquire("a", 0, 1, 10, mode=P, limit=2),
        acquire("b", 0, 1, 11, mode=P, limit=2),
        acquire("c", 2, 3, mode=P, limit=2, end=End.BUSY),
        release("a", 2.5, 4, 10),
        acquire("c", 4, 5, 12, mode=P, limit=2),
    ),
    "a wait behind one that gave up": history(
        acquire("a", 0, 1, 10, mode=S),
        acquire("b", 2, 9, end=End.TIMEOUT),
        acquire("c", 4, 8, mode=S, end=End.TIMEOUT),
        acquire("c", 10, 11, 12, mode=S),
    ),
    "no grant during the lock delay": history(
        acquire("a", 0, 1, 10, delay=True),
        acquire("b", 21, 22, end=End.BUSY),
        acquire("b", 40, 41, 11),
        a=20,
    ),
    "a deadlock": history(
        acquire("a", 0, 1, 10),
        acquire("b", 0, 1, 11, lock="m"),
        acquire("a", 2, 9, 12, lock="m"),
        acquire(
            "b", 3, 4, end=End.DEADLOCK, cycle=cycle(("b", "l", X, 11), ("a", "m", X, 10))
        ),
        release("b", 5, 6, 11, lock="m"),
    ),
    "released after the lease was lost": history(
        acquire("a", 0, 1, 10), acquire("b", 2, 30, 11), release("a", 31, 32, 10, end=End.REFUSED),
        a=20,
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", GOOD)
def test_valid_lock_history_is_accepted(name: str) -> None:
    verdict = check(GOOD[name])
    assert not verdict.objections, verdict.objections
    assert not verdict.undecided


BAD = {
    "two writers": (
        "mutual exclusion",
        history(acquire("a", 0, 1, 10), acquire("b", 2, 3, 11), a=20),
    ),
    "a reader beside a writer": (
        "mutual exclusion",
        history(acquire("a", 0, 1, 10), acquire("b", 2, 3, 11, mode=S), release("a", 5, 6, 10)),
    ),
    "an upgrade beside a reader": (
        "mutual exclusion",
        history(
            acquire("a", 0, 1, 10, mode=S),
            acquire("b", 0, 2, 11, mode=S),
            convert("a", 3, 4, 12),
            release("b", 5, 6, 11),
        ),
    ),
    "one permit too many": (
        "mutual exclusion",
        history(*(acquire("abc"[i], i, i + 1, 10 + i, mode=P, limit=2) for i in range(3))),
    ),
    "a lease that ends early": (
        ORDER,  # the first holder was never notified before it released the lock
        history(acquire("a", 0, 1, 10), acquire("b", 2, 21, 11), release("a", 22, 23, 10), a=40),
    ),
    "a token that goes back": (
        "tokens only grow",
        history(
            acquire("a", 0, 1, 10), release("a", 2, 3, 10), acquire("b", 4, 5, 9, lock="m")
        ),
    ),
    "a token for two": (
        "a token is given once",
        history(acquire("a", 0, 1, 10), release("a", 2, 3, 10), acquire("b", 2, 5, 10)),
    ),
    "another token for one that has the lock": (
        ORDER,
        history(acquire("a", 0, 1, 10), acquire("a", 2, 3, 11, count=2)),
    ),
    "a grant to a lease that is over": (
        "no grant to an expired lease",
        History([acquire("a", 10, 11, 10)], {"a": Lease("a", 5, gone=9)}, []),
    ),
    "a grant to a lease that was over when another got the lock": (
        ORDER,
        history(
            acquire("a", 0, 1, 10),
            acquire("b", 22, 23, 11),
            release("b", 24, 25, 11),
            acquire("a", 26, 27, 12),
            a=20,
        )._replace(leases={"a": Lease("a", 20), "b": Lease("b", 50)}),
    ),
    "success after the own deadline": (
        "no success after the deadline",
        history(acquire("a", 0, 12, 10), a=10),
    ),
    "a lease that is gone while it counts": (
        "a lease outlives its client's deadline",
        History([], {"a": Lease("a", 20, gone=15)}, []),
    ),
    "a reader that overtakes a waiting writer": (
        "first come, first served",
        history(
            acquire("a", 0, 1, 10, mode=S),
            acquire("b", 2, 20, 12, queued=3),
            acquire("c", 4, 5, 11, mode=S),
            release("a", 6, 7, 10),
            release("c", 8, 9, 11),
        ),
    ),
    "a release that did nothing": (
        ORDER,
        history(
            acquire("a", 0, 1, 10), release("a", 2, 3, 10), acquire("b", 4, 5, end=End.BUSY)
        ),
    ),
    "a delay though no lease has ended": (
        ORDER,
        history(
            acquire("a", 0, 1, 10, delay=True), release("a", 2, 3, 10),
            acquire("b", 21, 22, end=End.BUSY), a=30,
        ),
    ),
    "a release that did nothing, and all who waited gave up": (
        ORDER,
        history(
            acquire("a", 0, 1, 10),
            release("a", 2, 3, 10),
            acquire("b", 4, 9, end=End.TIMEOUT),
            acquire("c", 4, 9, end=End.TIMEOUT),
        ),
    ),
    "a hold that is gone without a reason": (
        ORDER,
        history(acquire("a", 0, 1, 10), release("a", 2, 3, 10, end=End.REFUSED), a=20),
    ),
    "one of two releases was enough": (
        ORDER,
        history(
            acquire("a", 0, 1, 10),
            acquire("a", 2, 3, 10, count=2),
            release("a", 4, 5, 10, count=0),
        ),
    ),
    "a victim that is in no cycle": (
        "no victim without a cycle",
        history(acquire("a", 0, 1, 10), acquire("b", 2, 3, end=End.DEADLOCK)),
    ),
    "a cycle with one who waits for nothing": (
        "no victim without a cycle",
        history(
            acquire("a", 0, 1, 10),
            acquire(
                "b", 3, 4, end=End.DEADLOCK, cycle=cycle(("b", "l", X, 0), ("a", "m", X, 10))
            ),
        ),
    ),
    "a cycle with a hold that was over": (
        "no victim without a cycle",
        history(
            acquire("a", 0, 1, 10),
            acquire("b", 0, 1, 11, lock="m"),
            release("b", 1.5, 1.8, 11, lock="m"),
            acquire("a", 2, 9, 12, lock="m"),
            acquire(
                "b", 3, 4, end=End.DEADLOCK, cycle=cycle(("b", "l", X, 11), ("a", "m", X, 10))
            ),
        ),
    ),
    "a cycle with a hold that its owner had asked to release": (
        "no victim without a cycle",
        history(
            acquire("a", 0, 1, 10),
            acquire("b", 0, 1, 11, lock="m"),
            release("b", 1.5, 8, 11, lock="m"),
            acquire("a", 2, 9, 12, lock="m"),
            acquire(
                "b", 3, 4, end=End.DEADLOCK, cycle=cycle(("b", "l", X, 11), ("a", "m", X, 10))
            ),
        ),
    ),
    "an older token is taken": (
        "the resource takes no older token",
        history(
            writes=(Write("l", "b", 11, 1, True, True), Write("l", "a", 10, 2, True, False))
        ),
    ),
    "a holder's write is refused": (
        "who holds a lock may use what it protects",
        history(
            writes=(Write("l", "b", 11, 1, True, True), Write("l", "a", 10, 2, False, True))
        ),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", BAD)
def test_invalid_lock_history_is_rejected_by_expected_rule(name: str) -> None:
    rule, given = BAD[name]
    verdict = check(given)
    assert rule in [objection.rule for objection in verdict.objections], verdict


@pytest.mark.parametrize("name", [name for name, (rule, _) in BAD.items() if rule != ORDER])
def test_invalid_history_triggers_no_unrelated_rule(name: str) -> None:
    """Only the linearizability search may report the same violation again."""
    rule, given = BAD[name]
    found = {objection.rule for objection in check(given).objections}
    assert found <= {rule, ORDER}


def test_verdict_is_undecided_when_search_hits_step_limit() -> None:
    verdict = check(GOOD["a deadlock"], steps_max=2)
    assert not verdict.objections
    assert verdict.undecided


def test_register_rejects_stale_tokens_and_detects_lost_writes() -> None:
    register = FencedRegister()
    assert register.write("l", "a", 10, 1, at=1, valid=True)
    assert register.write("l", "b", 11, 2, at=2, valid=True)
    assert not register.write("l", "a", 10, 2, at=3, valid=False)
    assert not register.lost
    # overwrites a value that it has not read
    assert register.write("l", "b", 11, 2, at=4, valid=True)
    assert [objection.rule for objection in register.lost] == ["no write is lost"]
    assert register.read("l") == 2
