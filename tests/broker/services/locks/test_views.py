"""Tests for lock inspection on three engines: size limits and counters."""

from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.services.locks.metrics import LockCounts
from broker.services.locks.views import PAGE_CHARACTERS, STEPS_MAX
from broker.wire.locks import (
    EDGES_MAX,
    LISTED_MAX,
    LOCKS_SCANNED_MAX,
    SHOWN_MAX,
    LockPage,
    LockView,
    Waits,
)
from tests.broker.three_nodes import ThreeNodes, hello

LEASE = 1
SHARED, EXCLUSIVE, PERMIT = 0, 1, 2


class LockCluster(ThreeNodes):
    """Three nodes and a session with a lease in the default domain."""

    def __init__(self, **settings: int) -> None:
        super().__init__(**settings)
        (welcome,) = [a for a in self.send(hello()) if isinstance(a, p.Welcome)]
        self.session, self.seq = welcome.session, 0
        self.ask(p.OpenLease, "", LEASE, 600_000)

    def ask(self, kind: type[Any], *arguments: object) -> Any:
        """Send an operation and return the reply value or the rejection."""
        self.seq += 1
        return self._answers([kind(self.seq, *arguments)])[self.seq]

    def acquire(
        self, *wishes: tuple[str, int, int], limit: int = 0, domain: str = "", note: str = ""
    ) -> list[Any]:
        """Send an acquire for each `(name, agent, mode)` and return the replies."""
        said: list[p.AnyOperation] = []
        for name, agent, mode in wishes:
            self.seq += 1
            said.append(
                p.AcquireLock(self.seq, domain, LEASE, name, mode, limit, agent, -1, 0, note)
            )
        return list(self._answers(said).values())

    def page(self, **wishes: Any) -> LockPage:
        self.seq += 1
        (told,) = self._answers([p.ListLocks(self.seq, **wishes)]).values()
        return msgspec.convert(told, LockPage)

    def show(self, name: str, domain: str = "") -> LockView:
        return msgspec.convert(self.ask(p.ShowLock, domain, name), LockView)

    def waits(self, domain: str | None = None) -> Waits:
        return msgspec.convert(self.ask(p.ListWaits, domain), Waits)

    def counted(self) -> LockCounts:
        """Return the lock counters summed over all nodes."""
        self.run(1)  # leaders collect their counts on each tick
        total = LockCounts()
        for engine in self.engines.values():
            total.add(engine.counters.of(LockCounts))
        return total

    def _answers(self, said: list[Any]) -> dict[int, Any]:
        told: dict[int, Any] = {}
        for answer in self.send(*said):
            match answer:
                case p.Replied(seq, value):
                    told[seq] = value
                case p.RefusedAnswer(seq):
                    told[seq] = answer
                case p.Confirmed(seqs):
                    told |= dict.fromkeys(seqs)
        return {operation.seq: told[operation.seq] for operation in said}


def test_long_holder_and_waiter_lists_are_truncated_but_counted() -> None:
    hall = LockCluster()
    count = SHOWN_MAX + 100
    hall.acquire(*(("a", agent, SHARED) for agent in range(count)))
    hall.acquire(*(("a", count + agent, EXCLUSIVE) for agent in range(count)))
    seen = hall.show("a")
    assert (seen.held, len(seen.holders)) == (count, SHOWN_MAX)
    assert (seen.waiting, len(seen.waiters)) == (count, SHOWN_MAX)
    assert [each.by.agent for each in seen.holders] == list(range(SHOWN_MAX))
    assert [each.by.agent for each in seen.waiters] == list(range(count, count + SHOWN_MAX))
    (listed,) = hall.page().locks
    assert (listed.held, len(listed.holders), len(listed.waiters)) == (
        count,
        LISTED_MAX,
        LISTED_MAX,
    )
    waits = hall.waits()
    assert waits.cut
    assert len(waits.edges) == EDGES_MAX
    assert not hall.waits("other").cut


@pytest.mark.slow
def test_page_ends_at_size_or_scan_limit() -> None:
    hall = LockCluster()
    note, names = "n" * 250, [f"{'x' * 240}-{number:04}" for number in range(900)]
    hall.acquire(*((name, 1, EXCLUSIVE) for name in names), note=note)
    first = hall.page(limit=1000)
    assert first.next is not None
    size = sum(len(lock.name) + len(lock.holders[0].note) for lock in first.locks)
    assert PAGE_CHARACTERS // 4 < size < PAGE_CHARACTERS
    seen = [lock.name for lock in first.locks]
    while first.next is not None:
        first = hall.page(limit=1000, after=first.next)
        seen += [lock.name for lock in first.locks]
    assert seen == names
    hall.acquire(*((f"y{number:05}", 1, EXCLUSIVE) for number in range(LOCKS_SCANNED_MAX + 10)))
    hall.acquire((f"y{LOCKS_SCANNED_MAX + 9:05}", 2, EXCLUSIVE))
    nothing = hall.page(waited_only=True)
    assert not nothing.locks
    assert nothing.next is not None
    then = hall.page(waited_only=True, after=nothing.next)
    while not then.locks:
        assert then.next is not None
        then = hall.page(waited_only=True, after=then.next)
    assert [lock.name for lock in then.locks] == [f"y{LOCKS_SCANNED_MAX + 9:05}"]


def test_deadlocks_are_listed_newest_first() -> None:
    hall = LockCluster()
    for agents in (range(2), range(10, 13)):
        hall.acquire(*((f"of {agent}", agent, EXCLUSIVE) for agent in agents))
        hall.acquire(*((f"of {agent + 1}", agent, EXCLUSIVE) for agent in agents[:-1]))
        (refused,) = hall.acquire((f"of {agents[0]}", agents[-1], EXCLUSIVE))
        assert refused[0] == 4
        hall.run(1)
    newest, oldest = hall.waits().deadlocks
    assert (len(newest.cycle), len(oldest.cycle)) == (3, 2)
    assert newest.at_ms > oldest.at_ms
    assert newest.victim.session == newest.cycle[0].by.session == hall.session
    assert newest.victim.agent == newest.cycle[0].by.agent == 12
    assert hall.waits("other").deadlocks == []
    assert STEPS_MAX >= 100 * 2, "100 two-member cycles must fit"


def test_invalid_query_is_rejected_with_field_name() -> None:
    hall = LockCluster()
    for answer, field in (
        (hall.ask(p.ListLocks, None, "", False, None, 0), "limit"),
        (hall.ask(p.ListLocks, None, "x" * 300), "prefix"),
        (hall.ask(p.ListLocks, "x" * 300), "domain"),
        (hall.ask(p.ListLocks, None, "", False, ("", "x" * 300), 1), "after"),
        (hall.ask(p.ShowLock, "", ""), "name"),
        (hall.ask(p.ListWaits, "x" * 300), "domain"),
    ):
        assert isinstance(answer, p.RefusedAnswer)
        assert answer.code == Code.INVALID_ARGUMENT
        assert field in answer.text


def test_events_are_counted_only_by_leader() -> None:
    hall = LockCluster()
    hall.acquire(("a", 1, EXCLUSIVE), ("b", 1, EXCLUSIVE), ("a", 2, EXCLUSIVE))
    hall.run(30)
    assert hall.ask(p.ReleaseLock, "", "a", 1, 0) == [0, EXCLUSIVE]
    assert hall.ask(p.BreakLock, "", "b", 0) == 1
    waited_ms = 30 * hall.configs["n1"].tick_ms
    counted = hall.counted()
    assert (counted.grants, counted.broken, sum(counted.waits.within)) == (3, 1, 1)
    assert abs(counted.waits.sum_ms - waited_ms) <= 2 * hall.configs["n1"].tick_ms
    led = {
        name: [shard for shard in engine.status().shards if shard.in_service and shard.shard]
        for name, engine in hall.engines.items()
    }
    assert [
        (shard.locks, shard.lock_waiters, shard.lock_leases)
        for (shard,) in filter(None, led.values())
    ] == [(1, 0, 1)]
    # After a full restart, the new leader has replayed the log and must not count it again.
    for name in list(hall.engines):
        hall.start(name)
    hall.run_until(lambda: all(engine.readiness()[0] for engine in hall.engines.values()))
    hall.run(5)
    assert hall.counted() == LockCounts()
    assert [
        (shard.shard, shard.locks)
        for engine in hall.engines.values()
        for shard in engine.status().shards
        if shard.in_service and shard.locks
    ] == [(1, 1)]
