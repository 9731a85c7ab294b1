"""Independent check of how each entry changes the locks of one shard.

Holders and waiters are read from the state machine before and after an entry. Every difference must
be explained by the entry's commands and time alone. The invariants are:

- Only compatible modes are held at the same time.
- A hold ends only through a release, the end of its lease, or an operator.
- A wait ends for the same reasons, or through a grant, a timeout, a deadlock or session expiry.
- Waiters are served in FIFO order; only an upgrade may overtake.
- The first waiter is never left waiting for a lock that it could be granted.
- Fencing tokens increase across all locks of the shard.
- No lease ends before its client's own deadline, in simulation time.
- No deadlock remains after an entry.
- A deadlock victim is the youngest owner in a cycle that really existed.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from broker.core.shard.machine import ShardMachine
from broker.services.locks.lock import DeadlockRecord, Domain, LockEntry
from broker.services.locks.machine import LockMachine
from broker.services.locks.views import lock_view
from broker.wire.commands import (
    AnyCommand,
    LeaseClose,
    LeaseExpire,
    LockAcquire,
    LockBreak,
    LockCancel,
    LockConvert,
    LockRelease,
    SessionDown,
    ToLocks,
)
from broker.wire.locks import LockHolder, LockView, LockWaiter, Mode
from tests.chaos.histories.recorder import lock_name
from tests.simulation.locks.plan import Lock
from tests.simulation.locks.waits import Owner, owner_of, stuck
from tests.simulation.violation import Violation

VHOST = "/"
Place = tuple[str, str]
"""Lock identifier: (domain, name)."""
EndsLease = Callable[[int, int], None]
"""Callback (session, lease), called when the lease's expiry is first applied on any node."""


@dataclass(slots=True)
class Entry:
    """Commands of one log entry, with the sessions and leases that it ended."""

    commands: Sequence[AnyCommand]
    now_ms: int
    ended: set[int] = field(default_factory=set)  #: sessions that ended
    over: set[tuple[int, int]] = field(default_factory=set)  #: leases that ended

    def of(self, place: Place) -> Iterator[LockAcquire | LockConvert | LockRelease | LockBreak]:
        """Yield the commands that concern the given lock."""
        for command in self.commands:
            if isinstance(command, LockAcquire | LockConvert | LockRelease | LockBreak) and (
                (command.domain, command.name) == place
            ):
                yield command

    def has(self, place: Place, kind: type, owner: Owner) -> bool:
        """Return whether the entry has a command of this kind from `owner` for the given lock."""
        return any(
            type(command) is kind
            and not isinstance(command, LockBreak)
            and (command.session, command.agent) == owner
            for command in self.of(place)
        )


@dataclass
class LockChecker:
    """Invariant checker for the locks of one shard."""

    shard: int
    machine: ShardMachine
    locks: Sequence[Lock]
    ends_lease: EndsLease
    broken: dict[str, int] = field(default_factory=dict)
    """Forcibly released locks, each with the highest token whose hold may have been ended."""
    token: int = 0  #: last fencing token issued
    ended: set[int] = field(default_factory=set)  #: sessions that have ended on this shard
    grants: int = 0
    handed_over: int = 0  #: grants to owners that had to wait
    expired: int = 0  #: number of expired leases
    victims: int = 0
    _views: dict[Place, LockView] = field(default_factory=dict)
    _leases: set[tuple[int, int]] = field(default_factory=set)
    _deadlocks: list[DeadlockRecord] = field(default_factory=list)

    def check_entry(self, commands: Sequence[AnyCommand]) -> None:
        """Check the lock changes made by the entry that was just applied."""
        now_ms, locks = self.machine.now_ms, self.machine[LockMachine]
        concerned = any(isinstance(command, ToLocks | SessionDown) for command in commands)
        if not concerned and not self._views and not len(locks):
            return
        entry = Entry(commands, now_ms)
        entry.ended = {command.session for command in commands if type(command) is SessionDown}
        self.ended |= entry.ended
        leases = {(lease.session, lease.id) for lease in locks.leases()}
        entry.over, self._leases = self._leases - leases, leases
        self._check_leases(entry)
        views = self._read_views()
        tokens: list[int] = []
        for place in self._views.keys() | views.keys():
            before, after = self._views.get(place), views.get(place)
            if before != after:
                change = _Change(place, before or _free(place), after or _free(place), entry)
                tokens += change.check()
                self.handed_over += sum(owner in change.holds for owner in change.waited)
        self._check_tokens(tokens)
        for command in commands:
            if isinstance(command, LockBreak):
                # Not `self.token`: no view shows a hold that one entry both grants and breaks.
                self.broken[lock_name(command.domain, command.name)] = locks._grants.last_token
        self._check_waits(views)
        before_views, self._views = self._views, views
        self._check_victims(entry, before_views)
        locks.check()

    def statistics(self) -> dict[str, int]:
        """Return statistics for the run summary."""
        return {
            "grants": self.grants,
            "grants after a wait": self.handed_over,
            "expired leases": self.expired,
            "victims of deadlocks": self.victims,
        }

    # --- checks ---------------------------------------------------------------------------

    def _read_views(self) -> dict[Place, LockView]:
        views = {}
        for lock in self.locks:
            found = self.machine[LockMachine].registry.lock(VHOST, lock.domain, lock.name)
            if found is not None:
                views[lock.domain, lock.name] = lock_view(found)
        return views

    def _check_leases(self, entry: Entry) -> None:
        expiring = {(c.session, c.lease) for c in entry.commands if type(c) is LeaseExpire}
        closing = {(c.session, c.lease) for c in entry.commands if type(c) is LeaseClose}
        for session, lease in sorted(entry.over):
            if (session, lease) in expiring:
                self.expired += 1
                self.ends_lease(session, lease)
            elif (session, lease) in closing:
                continue
            elif session not in entry.ended or self._protects(session, lease):
                text = f"lease {lease} of {session} on shard {self.shard} is not there any more"
                raise Violation("lease ends for a valid reason", text)

    def _protects(self, session: int, lease: int) -> bool:
        """Return whether a lock was held under the lease, in which case its client may rely on
        it.
        """
        return any(
            (hold.by.session, hold.lease) == (session, lease)
            for view in self._views.values()
            for hold in view.holders
        )

    def _check_tokens(self, tokens: list[int]) -> None:
        for token in sorted(tokens):
            if token <= self.token:
                text = f"shard {self.shard} gives {sorted(tokens)} after {self.token}"
                raise Violation("tokens only grow", text)
            self.token = token
        self.grants += len(tokens)

    def _check_waits(self, views: dict[Place, LockView]) -> None:
        for view in views.values():
            for wait in view.waiters:
                if wait.by.session in self.ended:
                    text = f"{wait} of an ended session waits for {view.name}"
                    raise Violation("ended sessions do not wait", text)
        if left := stuck(views.values()):
            text = f"on shard {self.shard} {sorted(left)} wait for one another: {views}"
            raise Violation("deadlocks are resolved immediately", text)

    def _check_victims(self, entry: Entry, before: dict[Place, LockView]) -> None:
        deadlocks = self.machine[LockMachine].deadlocks()
        known, self._deadlocks = self._deadlocks, deadlocks
        for deadlock in _new(known, deadlocks):
            self.victims += 1
            self._check_victim(deadlock, entry, before)

    def _check_victim(
        self, deadlock: DeadlockRecord, entry: Entry, before: dict[Place, LockView]
    ) -> None:
        cycle = deadlock.cycle
        text = f"shard {self.shard}: {deadlock}"
        if not cycle:
            raise Violation("no victim without a cycle", text)
        first = cycle[0]
        if len({(turn.domain, turn.name) for turn in cycle}) == 1:
            # Two competing upgrades: the first is already at the head of the queue.
            if not entry.has((first.domain, first.name), LockConvert, first[:2]):
                raise Violation("second upgrade is the victim", text)
        elif max(turn[:2] for turn in cycle) != first[:2]:
            raise Violation("the youngest is the victim", text)
        last = cycle[-1]
        for turn in cycle:
            owner, place = (turn.session, turn.agent), (turn.domain, turn.name)
            if not (
                _waits(before.get(place), owner)
                or entry.has(place, LockAcquire, owner)
                or entry.has(place, LockConvert, owner)
            ):
                raise Violation("no victim without a cycle", f"{owner} does not wait; {text}")
            held = (last.domain, last.name)
            if turn.token and not (
                _holds(before.get(held), owner, turn.token)
                or _holds(self._views.get(held), owner, turn.token)
                or entry.has(held, LockAcquire, owner)
            ):
                raise Violation("no victim without a cycle", f"{owner} does not hold; {text}")
            last = turn


def _new(known: list[DeadlockRecord], deadlocks: list[DeadlockRecord]) -> Iterable[DeadlockRecord]:
    """Return the records added to the deadlock ring buffer since `known` was read."""
    for start in range(len(known) + 1):
        if known[start:] == deadlocks[: len(known) - start]:
            return deadlocks[len(known) - start :]
    return deadlocks


def _free(place: Place) -> LockView:
    domain, name = place
    return lock_view(LockEntry(Domain(VHOST, domain), name, Mode.EXCLUSIVE, 0))


def _waits(view: LockView | None, owner: Owner) -> bool:
    return view is not None and any(owner_of(wait) == owner for wait in view.waiters)


def _holds(view: LockView | None, owner: Owner, token: int) -> bool:
    return view is not None and any(
        owner_of(hold) == owner and hold.token == token for hold in view.holders
    )


@dataclass(slots=True)
class _Change:
    """Change that one entry made to one lock."""

    place: Place
    before: LockView
    after: LockView
    entry: Entry
    held: dict[Owner, LockHolder] = field(init=False)
    holds: dict[Owner, LockHolder] = field(init=False)
    waited: dict[Owner, LockWaiter] = field(init=False)
    waits: dict[Owner, LockWaiter] = field(init=False)

    def __post_init__(self) -> None:
        self.held = {owner_of(hold): hold for hold in self.before.holders}
        self.holds = {owner_of(hold): hold for hold in self.after.holders}
        self.waited = {owner_of(wait): wait for wait in self.before.waiters}
        self.waits = {owner_of(wait): wait for wait in self.after.waiters}

    def check(self) -> list[int]:
        """Check the change, raising `Violation` if it is invalid, and return the tokens issued."""
        self._check_exclusion()
        self._check_end_reasons()
        self._in_order()
        self._check_first_waiter()
        given = [
            hold.token
            for owner, hold in self.holds.items()
            if owner not in self.held or self.held[owner].token != hold.token
        ]
        self._no_grant_in_a_delay(given)
        return given

    def _violation(self, rule: str, text: str) -> Violation:
        return Violation(rule, f"{text}: {self.before} became {self.after} by {self.entry}")

    def _check_exclusion(self) -> None:
        count = len(self.after.holders)
        most = {"exclusive": 1, "permit": self.after.limit}.get(self.after.mode, count)
        if count > most or len(self.holds) != count:
            raise self._violation("mutual exclusion", f"{count} holders")

    def _check_end_reasons(self) -> None:
        entry, place = self.entry, self.place
        broken = any(isinstance(command, LockBreak) for command in entry.of(place))
        for owner, hold in self.held.items():
            left = self.holds.get(owner)
            if left is not None and left.token == hold.token and left.count >= hold.count:
                continue
            over = (hold.by.session, hold.lease) in entry.over
            asked = entry.has(place, LockRelease, owner)
            upgraded = left is not None and (
                entry.has(place, LockConvert, owner) or owner in self.waited
            )
            if not (over or asked or broken or upgraded):
                raise self._violation("hold ends for a valid reason", f"{owner}")
        cancelled = {
            (command.session, command.request)
            for command in entry.commands
            if type(command) is LockCancel
        }
        victims = self._victims()
        for owner, wait in self.waited.items():
            if owner in self.waits and self.waits[owner].request == wait.request:
                continue
            if not (
                owner in self.holds
                or (wait.by.session, wait.request) in cancelled
                or wait.by.session in entry.ended
                or any(session == wait.by.session for session, _ in entry.over)
                or 0 < (wait.deadline_ms or 0) <= entry.now_ms
                or entry.has(place, LockRelease, owner)
                or broken
                or victims
            ):
                raise self._violation("wait ends for a valid reason", f"{owner}")

    def _victims(self) -> bool:
        """Return whether the entry could have caused a deadlock; victims are checked separately."""
        return any(isinstance(c, LockAcquire | LockConvert) for c in self.entry.commands)

    def _in_order(self) -> None:
        """Check that waiters keep their FIFO order and are overtaken only by upgrades."""
        stayed = [owner for owner in self.waited if owner in self.waits and self._same(owner)]
        order = [owner for owner in self.waits if owner in stayed]
        if order != stayed:
            raise self._violation("first come, first served", f"{stayed} stand as {order}")
        new = [owner for owner in self.waits if owner not in stayed and owner not in self.holds]
        places = list(self.waits)
        if stayed and any(places.index(owner) < places.index(stayed[-1]) for owner in new):
            raise self._violation("first come, first served", f"{new} stand before {stayed}")
        before = [owner for owner in stayed if owner not in self.held]
        for owner, hold in self.holds.items():
            if owner in self.held and self.held[owner].token == hold.token:
                continue
            if owner in self.waited and owner not in self.waits:
                place = list(self.waited).index(owner)
                ahead = [other for other in before if list(self.waited).index(other) < place]
            elif owner in self.held:
                ahead = []  # an upgrade
            else:
                ahead = before
            if ahead:
                raise self._violation("first come, first served", f"{owner} overtakes {ahead}")

    def _same(self, owner: Owner) -> bool:
        return self.waits[owner].request == self.waited[owner].request

    def _check_first_waiter(self) -> None:
        after = self.after
        if not after.waiters or (after.free_at_ms or 0) > self.entry.now_ms:
            return
        first = after.waiters[0]
        others = [owner for owner in self.holds if owner != owner_of(first)]
        fits = {
            "exclusive": not others,
            "shared": not others or after.mode == "shared",
            "permit": len(others) < after.limit,
        }[first.mode]
        if fits:
            raise self._violation("no waiter on an available lock", f"{first}")

    def _no_grant_in_a_delay(self, given: list[int]) -> None:
        broken = any(isinstance(command, LockBreak) for command in self.entry.of(self.place))
        if given and not broken and (self.before.free_at_ms or 0) > self.entry.now_ms:
            raise self._violation("no grant during a lock delay", f"{given}")
