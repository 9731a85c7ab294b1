"""Exhaustive search of the lock transition table for a few owners and one or two locks.

Every event is applied once in every reachable state. Each step is compared with the reference model
(`lock_model`), and the product's invariants are asserted. States that differ only in tokens,
request numbers and times are equivalent, because they allow the same transitions.
"""

from collections import deque
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

import pytest

from broker.core.shard.contract import Context, Refusal
from broker.core.shard.limits import Limits
from broker.services.locks import grants as lock_turns
from broker.services.locks import requests as lock_requests
from broker.services.locks.checkpoint import LocksState
from broker.services.locks.machine import LockMachine
from broker.services.locks.transitions import (
    HOLDING,
    MOVES,
    WAITING,
    OwnerEvent,
    OwnerState,
    Transition,
)
from broker.services.locks.views import lock_view
from broker.wire import commands as c
from broker.wire import effects as e
from tests.broker.services.locks.lock_model import Model, P, S, X
from tests.support.state_diagrams import table

TURNS_MAX = 2
WAIT_MS, DELAY_MS = 10, 5


class Walk(NamedTuple):
    """A scenario and its expected number of states."""

    sessions: int
    locks: dict[str, tuple[tuple[int, int], ...]]  #: requested (mode, limit) pairs by lock name
    depth: int
    states: int
    ending: int = 0  #: number of sessions that may end or lose their lease
    waits: tuple[int, ...] = (-1, 0)  #: timeouts in milliseconds


BOTH, ALONE, PERMIT = ((S, 0), (X, 0)), ((X, 0),), ((P, 2),)
END = 99
"""A depth greater than that of any state."""

WALKS = {
    "two owners, a lock of any type": Walk(
        2, {"a": (*BOTH, (P, 1))}, END, 434, ending=2, waits=(-1, WAIT_MS, 0)
    ),
    "three owners, a lock": Walk(3, {"a": BOTH}, END, 505),
    "three owners, a semaphore": Walk(3, {"p": PERMIT}, END, 79, waits=(-1, WAIT_MS, 0)),
    "two owners, two locks": Walk(2, {"a": BOTH, "b": ALONE}, 5, 397),
    "three owners, two locks": Walk(3, {"a": ALONE, "b": BOTH}, 3, 343),
    "two owners, a lock and a semaphore": Walk(2, {"a": ALONE, "p": ((P, 1),)}, END, 137),
}
FAR = {
    "two owners, two locks, deep": Walk(2, {"a": BOTH, "b": ALONE}, END, 653),
    "three owners, a lock, and each may end": Walk(
        3, {"a": BOTH}, END, 8016, ending=3, waits=(-1, WAIT_MS, 0)
    ),
    "three owners, a semaphore, and each may end": Walk(
        3, {"p": PERMIT}, END, 1368, ending=3, waits=(-1, WAIT_MS, 0)
    ),
    "two owners, two locks, and each may end": Walk(2, {"a": BOTH, "b": BOTH}, END, 8134, ending=2),
    "three owners, two locks, deep": Walk(3, {"a": ALONE, "b": BOTH}, 6, 7039),
    "three owners, a lock and a semaphore": Walk(3, {"a": ALONE, "p": PERMIT}, 7, 2485),
}


class Node(NamedTuple):
    """The combined state of the product and the model."""

    state: LocksState
    now: int
    seq: int
    model: Model


class Recorder(dict[tuple[OwnerState, OwnerEvent], Transition]):
    """A transition table that records its lookups."""

    def __init__(self) -> None:
        super().__init__(MOVES)
        self.asked: dict[tuple[OwnerState, OwnerEvent], None] = {}

    def __getitem__(self, key: tuple[OwnerState, OwnerEvent]) -> Transition:
        self.asked[key] = None
        return super().__getitem__(key)


def walk(plan: Walk) -> int:
    """Explore a scenario and return the number of states within its depth."""
    first = _step(Node(LocksState(), 1, 0, Model()), c.Tick())
    for session in range(1, plan.sessions + 1):
        first = _step(first, c.LeaseOpen(session, first.seq, 0, 1, 1000))
    seen = {_key(first.model)}
    todo = deque([(first, 0)])
    while todo:
        node, depth = todo.popleft()
        if depth == plan.depth:
            continue
        for command in _commands(node, plan):
            after = _step(node, command)
            key = _key(after.model)
            if key not in seen:
                seen.add(key)
                todo.append((after, depth + 1))
    return len(seen)


def _step(node: Node, command: Any) -> Node:
    """Apply `command` to both the product and the model, and compare them."""
    context = Context(1, 2, lambda vhost, name: 1, Limits(), now_ms=node.now)
    locks, now = LockMachine(context), node.now
    locks.restore(node.state)
    model = node.model.copy()
    if isinstance(command, c.Tick):
        now = max(now, locks.due_ms() or now)
    context.now_ms = now
    locks.process_timers()
    match command:
        case c.Tick():
            pass
        case c.LeaseExpire():
            locks.commands()[c.LeaseExpire](command)
        case c.SessionDown():
            locks.end_session(command.session)
        case _:
            at, done = len(context.effects), locks.commands()[type(command)](command)
            context.effects.insert(at, _answer(command, done))
    locks.check()
    model.step(now, command, context.effects)
    assert len(locks) == len(model.locks)
    for name, lock in model.locks.items():
        found = locks.registry.lock("/", "", name)
        assert found is not None
        view = lock_view(found)
        assert [(each.by.session, each.by.agent) for each in view.holders] == [
            hold.owner for hold in lock.holds
        ]
        assert [(each.by.session, each.by.agent) for each in view.waiters] == [
            wait.owner for wait in lock.queue
        ]
    return Node(locks.state(), now, node.seq + 1, model)


def _answer(command: Any, done: Any) -> e.Effect:
    if isinstance(done, Refusal):
        return e.Refuse(command.session, command.seq, done.code, done.text)
    if done is None:
        return e.Confirm(command.session, command.seq)
    return e.Reply(command.session, command.seq, done)


def _commands(node: Node, plan: Walk) -> Iterator[Any]:
    """Yield every command that can follow `node`."""
    model, seq = node.model, node.seq
    yield c.Tick()
    for session in range(1, plan.sessions + 1):
        if session in model.over:
            if (session, 1) in model.leases:
                yield c.LeaseExpire(session, 1, model.leases[session, 1][1])
            continue
        for name in plan.locks:
            yield from _requests(node, session, name, plan)
        for lock in model.locks.values():
            wait = lock.wait((session, 0))
            if wait is not None:
                yield c.LockCancel(session, seq, 0, wait.request)
        if session <= plan.ending:
            yield from _ends(model, seq, session)
    for name in plan.locks:
        yield c.LockBreak(99, seq, 0, "/", "", name, 0)


def _requests(node: Node, session: int, name: str, plan: Walk) -> Iterator[Any]:
    model, seq = node.model, node.seq
    lock = model.locks.get(name)
    hold = None if lock is None else lock.hold((session, 0))
    at = (session, seq, 0)
    if (session, 1) in model.leases and (hold is None or hold.count < TURNS_MAX):
        for mode, limit in plan.locks[name]:
            for wait in plan.waits:
                delay = DELAY_MS if session == 1 else 0
                yield c.LockAcquire(*at, 1, "/", "", name, mode, limit, 0, wait, delay, "")
    yield c.LockRelease(*at, "/", "", name, 0, 0)
    yield c.LockConvert(*at, "/", "", name, 0, S, 0)
    for wait in plan.waits:
        yield c.LockConvert(*at, "/", "", name, 0, X, wait)


def _ends(model: Model, seq: int, session: int) -> Iterator[Any]:
    if (session, 1) in model.leases:
        renewals = model.leases[session, 1][1]
        yield c.LeaseExpire(session, 1, renewals)
        yield c.LeaseExpire(session, 1, renewals - 1)
        yield c.LeaseClose(session, seq, 0, 1)
        yield c.SessionDown(session)
    else:
        yield c.LeaseOpen(session, seq, 0, 1, 1000)


def _key(model: Model) -> Any:
    """Return the model's state without tokens, request numbers and times."""
    return (
        tuple(
            (
                name,
                lock.limit,
                lock.mode if lock.holds else None,
                tuple((hold.owner, hold.count) for hold in lock.holds),
                tuple(
                    (wait.owner, wait.mode, wait.upgrade, wait.deadline is None)
                    for wait in lock.queue
                ),
                lock.free_at > model.now,
            )
            for name, lock in sorted(model.locks.items())
        ),
        tuple(sorted(model.leases)),
        tuple(sorted(model.over)),
    )


@cache
def walked(name: str) -> tuple[int, tuple[tuple[OwnerState, OwnerEvent], ...]]:
    """Explore a scenario and return its state count and the table entries that it used."""
    recorder = Recorder()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lock_turns, "MOVES", recorder)
        patch.setattr(lock_requests, "MOVES", recorder)
        return walk((WALKS | FAR)[name]), tuple(recorder.asked)


@pytest.mark.slow
@pytest.mark.parametrize("name", WALKS)
def test_every_interleaving_matches_model(name: str) -> None:
    assert walked(name)[0] == WALKS[name].states


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", FAR)
def test_large_scenarios_match_model(name: str) -> None:
    assert walked(name)[0] == FAR[name].states


def test_scenarios_use_exactly_the_defined_transitions() -> None:
    asked = {key: None for name in WALKS for key in walked(name)[1]}
    assert [key for key in sorted(MOVES) if key not in asked] == []
    assert [key for key in sorted(asked) if key not in MOVES] == []


def test_terminating_events_end_the_wait_in_every_waiting_state() -> None:
    """Each such transition must also report an outcome."""
    ends = (
        OwnerEvent.CANCEL,
        OwnerEvent.TIMEOUT,
        OwnerEvent.DEADLOCK,
        OwnerEvent.END,
        OwnerEvent.LOSE,
        OwnerEvent.CLOSE,
    )
    for state in WAITING:
        for event in (*ends, OwnerEvent.GRANT):
            move = MOVES[state, event]
            assert move.to not in WAITING and move.outcome is not None
            assert (move.to in HOLDING) == (
                event is OwnerEvent.GRANT or move.to is OwnerState.SHARED
            )


def test_rejections_do_not_change_state() -> None:
    for (state, _), move in MOVES.items():
        if move.refusal:
            assert move == Transition(state, None, move.refusal)


def test_markdown_table_contains_all_transitions() -> None:
    rows = [line.split("|")[1:-1] for line in table().splitlines()]
    assert [cell.strip(" `") for cell in rows[0][1:]] == [state.name for state in OwnerState]
    assert len(rows) == 2 + len(OwnerEvent)
    for event, row in zip(OwnerEvent, rows[2:], strict=True):
        for state, cell in zip(OwnerState, row[1:], strict=True):
            assert (cell.strip() == "") == ((state, event) not in MOVES)
    upgrade = rows[2 + OwnerEvent.UPGRADE]
    assert [cell.strip() for cell in upgrade] == [
        "upgrade", "406", "406", "406", "406", "`EXCLUSIVE` GRANTED", "GRANTED", "406", "406",
    ]  # fmt: skip
