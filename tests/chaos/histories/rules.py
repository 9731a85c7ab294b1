"""Named rules for the violations that time intervals and tokens alone reveal.

believed    |-- grant received ----------- release requested, or client deadline --|
            no other owner may hold the lock in a conflicting mode during this time
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from tests.chaos.histories.history import End, History, Kind, Mode, Operation, Write


class Violation(NamedTuple):
    """A violated rule and the evidence for it."""

    rule: str
    text: str


def check_rules(history: History) -> Iterator[Violation]:
    """Yield the violations of all rules."""
    yield from two_holders(history)
    yield from tokens(history.operations)
    yield from overtaken(history.operations)
    yield from expired(history)
    yield from victims(history.operations)
    yield from resource(history.writes)


# --- holders ------------------------------------------------------------------------------


class HoldInterval(NamedTuple):
    """An interval during which a client may rely on holding a lock."""

    start: float
    end: float
    mode: Mode
    limit: int
    owner: str
    token: int


def hold_intervals(history: History) -> Iterator[tuple[tuple[str, str], list[HoldInterval]]]:
    """Yield each lock, as (domain, name), with its intervals sorted by start time."""
    found: defaultdict[tuple[str, str], list[HoldInterval]] = defaultdict(list)
    by_owner: defaultdict[tuple[str, str, str], list[Operation]] = defaultdict(list)
    for operation in history.operations:
        by_owner[operation.domain, operation.lock, operation.owner].append(operation)
    for (domain, lock, _), operations in by_owner.items():
        found[domain, lock] += _of_owner(history, sorted(operations, key=attrgetter("began")))
    for place, each in found.items():
        yield place, sorted(each)


def _of_owner(history: History, operations: list[Operation]) -> Iterator[HoldInterval]:
    held: HoldInterval | None = None  # ends at the lease deadline by default
    for operation in operations:
        if operation.granted and (held is None or operation.kind is Kind.CONVERT):
            if held is not None and operation.mode is Mode.SHARED:
                yield held._replace(end=min(held.end, operation.began))  # a downgrade
            elif held is not None:
                yield held._replace(end=min(held.end, operation.ended))
            until = history.until(operation)
            held = HoldInterval(
                operation.ended,
                until,
                operation.mode,
                operation.limit,
                operation.owner,
                operation.token,
            )
        elif held is not None and _may_end(operation):
            yield held._replace(end=min(held.end, operation.began))
            held = None
    if held is not None:
        yield held


def _may_end(operation: Operation) -> bool:
    """Return whether sending this operation ends the owner's right to rely on its hold."""
    if operation.kind is Kind.RELEASE:
        return operation.end is not End.DONE or not operation.count
    return operation.kind is Kind.CONVERT and operation.end is End.UNKNOWN


def two_holders(history: History) -> Iterator[Violation]:
    """Check that no conflicting holds overlap and that no semaphore exceeds its limit."""
    for (_, lock), each in hold_intervals(history):
        if lock in history.broken:
            continue
        active: list[HoldInterval] = []
        for belief in each:
            if belief.end <= belief.start:
                continue
            active = [other for other in active if other.end > belief.start]
            others = [other for other in active if other.owner != belief.owner]
            if belief.mode is Mode.PERMIT:
                wrong = len(others) >= belief.limit
            else:
                wrong = any(Mode.EXCLUSIVE in (belief.mode, other.mode) for other in others)
            if wrong:
                text = f"{lock} at {belief.start:.1f}: {belief} beside {others}"
                yield Violation("mutual exclusion", text)
            active.append(belief)


# --- tokens -------------------------------------------------------------------------------


def new_tokens(operations: Iterable[Operation]) -> list[Operation]:
    """Return the grants that issued a new token, which excludes reentrant acquires."""
    return [
        operation
        for operation in operations
        if operation.granted
        and operation.token
        and (
            operation.count == 1
            if operation.kind is Kind.ACQUIRE
            else operation.mode is Mode.EXCLUSIVE
        )
    ]


def tokens(operations: Iterable[Operation]) -> Iterator[Violation]:
    """Check that tokens are unique and increasing within each domain."""
    for domain, grants in _by_domain(new_tokens(operations)):
        given: dict[int, Operation] = {}
        for grant in sorted(grants, key=attrgetter("began")):
            other = given.setdefault(grant.token, grant)
            if other is not grant and not _is_no_upgrade(other, grant):
                yield Violation("a token is given once", f"{other} and {grant} in {domain!r}")
        yield from _backwards(list(given.values()))


def _by_domain(grants: list[Operation]) -> Iterator[tuple[str, Iterable[Operation]]]:
    yield from groupby(sorted(grants, key=attrgetter("domain")), attrgetter("domain"))


def _is_no_upgrade(first: Operation, then: Operation) -> bool:
    """Return whether `then` upgrades a lock that its owner already holds exclusively."""
    same = (first.owner, first.lock) == (then.owner, then.lock)
    return same and then.kind is Kind.CONVERT and first.mode is Mode.EXCLUSIVE


def _backwards(grants: list[Operation]) -> Iterator[Violation]:
    by_end, place, last = sorted(grants, key=attrgetter("ended")), 0, None
    for grant in sorted(grants, key=attrgetter("began")):
        while by_end[place].ended < grant.began:
            if last is None or by_end[place].token > last.token:
                last = by_end[place]
            place += 1
        if last is not None and last.token > grant.token:
            yield Violation("tokens only grow", f"{grant} after {last}")


# --- order --------------------------------------------------------------------------------


def overtaken(operations: Iterable[Operation]) -> Iterator[Violation]:
    """Check that a queued request is granted before any request that starts later."""
    by_lock: defaultdict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in new_tokens(operations):
        by_lock[operation.domain, operation.lock].append(operation)
    for grants in by_lock.values():
        by_queueing, place, last = sorted(grants, key=attrgetter("queued")), 0, None
        for grant in sorted(grants, key=attrgetter("began")):
            while by_queueing[place].queued < grant.began:
                if last is None or by_queueing[place].token > last.token:
                    last = by_queueing[place]
                place += 1
            first = grant.kind is Kind.ACQUIRE
            if first and last is not None and last.token > grant.token:
                text = f"{grant} before {last}, which was known to wait at {last.queued:.1f}"
                yield Violation("first come, first served", text)


# --- leases -------------------------------------------------------------------------------


def expired(history: History) -> Iterator[Violation]:
    """Check that expired leases get no grants and that no lease expires early."""
    for operation in history.operations:
        lease = history.leases.get(operation.lease)
        if lease is None or not operation.granted:
            continue
        if lease.gone < operation.began:
            yield Violation("no grant to an expired lease", f"{operation}; {lease}")
        elif operation.kind is Kind.ACQUIRE and operation.ended > lease.until:
            yield Violation("no success after the deadline", f"{operation}; {lease}")
    for lease in history.leases.values():
        if lease.gone < lease.until:
            yield Violation("a lease outlives its client's deadline", f"{lease}, {lease.gone:.1f}")


# --- deadlocks ----------------------------------------------------------------------------


def victims(operations: list[Operation]) -> Iterator[Violation]:
    """Check that each deadlock victim is in its reported cycle and that the cycle is real."""
    by_owner: defaultdict[tuple[str, str], list[Operation]] = defaultdict(list)
    for operation in operations:
        by_owner[operation.owner, operation.lock].append(operation)
    for victim in operations:
        if victim.end is not End.DEADLOCK:
            continue
        if all((s.owner, s.lock) != (victim.owner, victim.lock) for s in victim.cycle):
            yield Violation("no victim without a cycle", f"{victim} is not in {victim.cycle}")
            continue
        before = victim.cycle[-1]
        for this in victim.cycle:
            waits = by_owner[this.owner, this.lock]
            holds = by_owner[this.owner, before.lock]
            waits = [each for each in waits if each is victim or _waited(each, this.mode, victim)]
            if not waits:
                yield Violation("no victim without a cycle", f"{victim}: no wait of {this}")
            elif this.token and not _may_hold(holds, this.token, victim):
                yield Violation("no victim without a cycle", f"{victim}: no hold of {this}")
            elif all(_gave_back(holds, this.token, wait) for wait in waits):
                text = f"{victim}: {this} had asked to release what it held before it waited"
                yield Violation("no victim without a cycle", text)
            before = this


def _waited(operation: Operation, mode: Mode, victim: Operation) -> bool:
    return (
        operation.kind is not Kind.RELEASE
        and operation.waits
        and operation.mode is mode
        and operation.began <= victim.ended
        and operation.ended >= victim.began
    )


def _gave_back(operations: list[Operation], token: int, wait: Operation) -> bool:
    """Return whether the owner had fully released this hold before it started waiting."""
    return any(
        each.kind is Kind.RELEASE
        and token == each.token != 0
        and each.end is End.DONE
        and not each.count
        and each.began < wait.began
        for each in operations
    )


def _may_hold(operations: list[Operation], token: int, victim: Operation) -> bool:
    given = False
    for operation in operations:
        if operation.began > victim.ended:
            continue
        if operation.end is End.UNKNOWN:
            return True  # its token is unknown
        given |= operation.granted and operation.token == token
        if (
            operation.kind is Kind.RELEASE
            and operation.token == token
            and operation.end is End.DONE
            and not operation.count
            and operation.ended < victim.began
        ):
            return False
    return given


# --- the resource -------------------------------------------------------------------------


def resource(writes: list[Write]) -> Iterator[Violation]:
    """Check that accepted tokens never decrease and that valid holders are not rejected."""
    last: dict[str, Write] = {}
    for write in writes:
        before = last.get(write.lock)
        if not write.accepted:
            if write.valid:
                text = f"{write} after {before}"
                yield Violation("who holds a lock may use what it protects", text)
            continue
        if before is not None and write.token < before.token:
            yield Violation("the resource takes no older token", f"{write} after {before}")
        if before is not None and before.token == write.token and before.owner != write.owner:
            yield Violation("a token is given once", f"{write} after {before}")
        last[write.lock] = write
