"""A simple, slow reference implementation of locks, based on lists and linear search.

It does not use the product's transition table, registry or wait-for graph. It detects deadlocks by
simulation: every owner that is not waiting releases its locks, the next waiters acquire them, and
so on. Owners that are still waiting at the end are deadlocked.

The model receives the product's replies and notifications and raises `AssertionError` if they are
wrong. It adopts two of the product's choices after validating them: the token of each grant and the
victim of each deadlock.
"""

from copy import copy
from dataclasses import dataclass, field
from typing import Any

from broker.wire import commands as c
from broker.wire import effects as e

S, X, P = 0, 1, 2
GRANTED, WAITING, BUSY, TIMEOUT, DEADLOCK, CANCELLED, LOST, BROKEN, UNKNOWN = range(9)
REMEMBERED = 64

Owner = tuple[int, int]


@dataclass
class Hold:
    owner: Owner
    lease: int
    token: int
    request: int
    delay: int
    count: int = 1


@dataclass
class Wait:
    owner: Owner
    lease: int
    mode: int
    request: int
    deadline: int | None
    delay: int
    upgrade: bool = False


@dataclass
class Lock:
    limit: int = 0
    mode: int = S
    holds: list[Hold] = field(default_factory=list)
    queue: list[Wait] = field(default_factory=list)
    free_at: int = 0

    def hold(self, owner: Owner) -> Hold | None:
        return next((hold for hold in self.holds if hold.owner == owner), None)

    def wait(self, owner: Owner) -> Wait | None:
        return next((wait for wait in self.queue if wait.owner == owner), None)

    def copy(self) -> Lock:
        # Faster than `copy.copy`, and exhaustive searches make about 100,000 copies.
        holds = [Hold(*vars(hold).values()) for hold in self.holds]
        queue = [Wait(*vars(wait).values()) for wait in self.queue]
        return Lock(self.limit, self.mode, holds, queue, self.free_at)

    def fits(self, mode: int) -> bool:
        """Return whether `mode` is compatible with the current holders."""
        if mode == P:
            return len(self.holds) < self.limit
        return not self.holds or (mode, self.mode) == (S, S)

    def next(self, now: int) -> Wait | None:
        """Return the first waiter if it can be granted the lock now."""
        if not self.queue or self.free_at > now:
            return None
        first = self.queue[0]
        if first.upgrade:
            return first if len(self.holds) == 1 else None
        return first if self.fits(first.mode) else None


class Model:
    def __init__(self) -> None:
        self.now = 0
        self.last_token = 0
        self.leases: dict[tuple[int, int], list[int]] = {}  #: [ttl, renewals]
        self.over: set[int] = set()
        self.locks: dict[str, Lock] = {}
        self.ended: dict[int, dict[int, tuple[int, int]]] = {}  #: request -> (outcome, token)
        #: tokens that the product granted in this step
        self._tokens: dict[tuple[int, int], int] = {}
        self._victims: list[tuple[int, int, Any]] = []
        self._told: list[tuple[int, int, int]] = []
        self._grants = 0
        self._asked = (0, 0)

    def step(self, now: int, command: Any, effects: list[e.Effect]) -> None:
        """Apply one command and check the product's `effects` against the model."""
        told = [each for each in effects if isinstance(each, e.LockNotification)]
        answers = [each for each in effects if isinstance(each, e.Reply | e.Refuse | e.Confirm)]
        self._tokens = {
            (each.session, each.request): each.token for each in told if each.outcome == GRANTED
        }
        self._victims = [
            (each.session, each.request, each.cycle) for each in told if each.outcome == DEADLOCK
        ]
        self._asked = (getattr(command, "session", -1), getattr(command, "seq", -1))
        is_request = isinstance(command, c.LockAcquire | c.LockConvert)
        for answer in answers:
            if is_request and isinstance(answer, e.Reply):
                if answer.value[0] == GRANTED:
                    self._tokens[self._asked] = answer.value[1]
                if answer.value[0] == DEADLOCK:
                    self._victims.append((*self._asked, answer.value[3]))
        self._told, self._grants, before = [], 0, self.last_token
        self._pass_time(now)
        expected = self._do(command)
        assert not self._victims, f"aborted without a deadlock: {self._victims}"
        assert not self.stuck(), "undetected deadlock"
        found = sorted((each.session, each.request, int(each.outcome)) for each in told)
        assert found == sorted(self._told), f"notified {found}, expected {sorted(self._told)}"
        tokens = [each.token for each in told if each.outcome == GRANTED]
        assert tokens == sorted(tokens)
        assert [_to_model_reply(answer) for answer in answers] == expected
        if self._grants:
            assert self.last_token == max(before + 1, now << 10) + self._grants - 1

    def copy(self) -> Model:
        """Return an independent copy of the model."""
        other = copy(self)
        other.leases = {key: [*lease] for key, lease in self.leases.items()}
        other.over = {*self.over}
        other.locks = {name: lock.copy() for name, lock in self.locks.items()}
        other.ended = {session: {**ended} for session, ended in self.ended.items()}
        return other

    # --- time -----------------------------------------------------------------------------

    def _pass_time(self, now: int) -> None:
        """Expire lock delays and waits up to `now` in time order, with delays first on a tie."""
        while True:
            due: list[tuple[int, int, Any]] = []
            for name, lock in self.locks.items():
                if 0 < lock.free_at <= now:
                    due.append((lock.free_at, 0, ("", name)))
                due += [
                    (wait.deadline, 1, (wait.owner[0], wait.request, name))
                    for wait in lock.queue
                    if wait.deadline is not None and wait.deadline <= now
                ]
            if not due:
                break
            _, kind, what = min(due)
            self.now = now
            lock = self.locks[what[-1]]
            if kind == 0:
                lock.free_at = 0
            else:
                wait = next(w for w in lock.queue if (w.owner[0], w.request) == what[:2])
                self._end(lock, wait, TIMEOUT)
            self._settle()
        self.now = now

    # --- commands -------------------------------------------------------------------------

    def _do(self, command: Any) -> list[Any]:
        match command:
            case c.Tick():
                return []
            case c.SessionDown(session=session):
                self._down(session)
                return []
            case c.LeaseExpire(session=session, lease=lease, renewals=renewals):
                if self.leases.get((session, lease), [0, -1])[1] == renewals:
                    self._end_lease(session, lease, ran_out=True)
                return []
            case c.LeaseOpen(session=session, lease=lease, ttl_ms=ttl):
                known = self.leases.setdefault((session, lease), [ttl, 0])
                if known[0] != ttl:
                    return [406]
                known[1] += 1
                return [None]
            case c.LeaseClose(session=session, lease=lease):
                if (session, lease) in self.leases:
                    self._end_lease(session, lease, ran_out=False)
                return [None]
            case c.LockAcquire():
                return [self._acquire(command)]
            case c.LockConvert():
                return [self._convert(command)]
            case c.LockRelease():
                return [self._release(command)]
            case c.LockCancel():
                return [self._cancel(command)]
            case c.LockBreak():
                return [self._break(command)]
        raise AssertionError(command)

    def _down(self, session: int) -> None:
        self.over.add(session)
        self.ended.pop(session, None)
        for lock in self.locks.values():
            lock.queue = [wait for wait in lock.queue if wait.owner[0] != session]
        held = {(h.owner[0], h.lease) for lock in self.locks.values() for h in lock.holds}
        for key in list(self.leases):
            if key[0] == session and key not in held:
                del self.leases[key]
        self._settle()

    def _end_lease(self, session: int, lease: int, *, ran_out: bool) -> None:
        del self.leases[session, lease]
        for lock in self.locks.values():
            for wait in list(lock.queue):
                if (wait.owner[0], wait.lease) == (session, lease):
                    self._end(lock, wait, LOST)
            for hold in list(lock.holds):
                if (hold.owner[0], hold.lease) == (session, lease):
                    lock.holds.remove(hold)
                    if ran_out:
                        self._notify(session, hold.request, LOST, hold.token)
                        if hold.delay:
                            lock.free_at = max(lock.free_at, self.now + hold.delay)
        self._settle()

    def _acquire(self, command: c.LockAcquire) -> Any:
        owner = (command.session, command.agent)
        if (command.session, command.lease) not in self.leases:
            return 404
        self.leases[command.session, command.lease][1] += 1
        early = self.ended.get(command.session, {}).get(command.seq)
        if early is not None:
            return *early, 0
        lock = self.locks.get(command.name, Lock())
        if not (lock.holds or lock.queue):
            lock.limit = command.limit
        elif lock.limit != command.limit:
            return 406
        if lock.wait(owner) is not None and not (
            lock.hold(owner) is not None and command.mode == S
        ):
            return 406
        hold = lock.hold(owner)
        if hold is not None:
            if lock.mode == S and command.mode == X:
                return 406
            if hold.lease != command.lease:
                return 406
            hold.count += 1
            return GRANTED, hold.token, hold.count
        if not lock.queue and lock.free_at <= self.now and lock.fits(command.mode):
            self.locks[command.name] = lock
            lock.mode = command.mode
            token = self._token(*self._asked)
            lock.holds.append(Hold(owner, command.lease, token, command.seq, command.delay_ms))
            return GRANTED, token, 1
        if command.wait_ms == 0:
            return BUSY, 0, 0
        wait = Wait(
            owner,
            command.lease,
            command.mode,
            command.seq,
            self._deadline(command.wait_ms),
            command.delay_ms,
        )
        self.locks[command.name] = lock
        return self._queue(lock, wait)

    def _convert(self, command: c.LockConvert) -> Any:
        owner = (command.session, command.agent)
        lock = self.locks.get(command.name)
        hold = None if lock is None else lock.hold(owner)
        if lock is None or hold is None:
            return 406
        early = self.ended.get(command.session, {}).get(command.seq)
        if early is not None:
            return *early, hold.count
        if lock.limit or lock.wait(owner) is not None:
            return 406
        if command.mode == S:
            lock.mode = S
            self._settle()
            return GRANTED, hold.token, hold.count
        if lock.mode == X:
            return GRANTED, hold.token, hold.count
        if lock.queue and lock.queue[0].upgrade:
            ((session, request, cycle),) = self._victims
            other = lock.hold(lock.queue[0].owner)
            assert other is not None and (session, request) == self._asked
            mine = (*owner, "", command.name, X, hold.token)
            assert cycle == (mine, (*other.owner, "", command.name, X, other.token))
            self._victims = []
            self._remember(command.session, command.seq, DEADLOCK)
            return DEADLOCK, 0, hold.count
        if lock.holds == [hold] and lock.free_at <= self.now:
            hold.token, hold.request, lock.mode = self._token(*self._asked), command.seq, X
            return GRANTED, hold.token, hold.count
        if command.wait_ms == 0:
            return BUSY, 0, hold.count
        deadline = self._deadline(command.wait_ms)
        wait = Wait(owner, hold.lease, X, command.seq, deadline, hold.delay, upgrade=True)
        return self._queue(lock, wait, hold)

    def _release(self, command: c.LockRelease) -> Any:
        lock = self.locks.get(command.name)
        hold = None if lock is None else lock.hold((command.session, command.agent))
        if lock is None or hold is None or command.token not in (0, hold.token):
            return 406
        mode = lock.mode
        hold.count -= 1
        if not hold.count:
            lock.holds.remove(hold)
            wait = lock.wait(hold.owner)
            if wait is not None:
                self._end(lock, wait, CANCELLED)
            self._settle()
        return hold.count, mode

    def _cancel(self, command: c.LockCancel) -> Any:
        session, request = command.session, command.request
        for lock in self.locks.values():
            for wait in lock.queue:
                if (wait.owner[0], wait.request) == (session, request):
                    self._end(lock, wait, CANCELLED)
                    self._settle()
                    hold = lock.hold(wait.owner)
                    return (CANCELLED, hold.token, hold.count) if hold else (CANCELLED, 0, 0)
            for hold in lock.holds:
                if (hold.owner[0], hold.request) == (session, request):
                    return GRANTED, hold.token, hold.count
        ended = self.ended.get(session, {}).get(request)
        if ended is None:
            self._remember(session, request, CANCELLED)
        return *(ended or (UNKNOWN, 0)), 0

    def _break(self, command: c.LockBreak) -> Any:
        lock = self.locks.get(command.name)
        if lock is None:
            return 0
        broken = [hold for hold in lock.holds if command.token in (0, hold.token)]
        for hold in broken:
            lock.holds.remove(hold)
            self._notify(hold.owner[0], hold.request, BROKEN, hold.token)
            wait = lock.wait(hold.owner)
            if wait is not None:
                self._end(lock, wait, BROKEN)
        if not command.token:
            lock.free_at = 0
        self._settle()
        return len(broken)

    # --- shared steps ---------------------------------------------------------------------

    def _deadline(self, wait_ms: int) -> int | None:
        return None if wait_ms < 0 else self.now + wait_ms

    def _queue(self, lock: Lock, wait: Wait, hold: Hold | None = None) -> Any:
        lock.queue.insert(0 if wait.upgrade else len(lock.queue), wait)
        while stuck := self.stuck():
            assert self._victims, f"{stuck} are deadlocked"
            session, request, cycle = self._victims.pop(0)
            self._check_cycle(session, request, cycle, stuck)
            for each in self.locks.values():
                for other in list(each.queue):
                    if (other.owner[0], other.request) == (session, request):
                        self._end(each, other, DEADLOCK)
            self._settle()
        count = 0 if hold is None else hold.count
        if wait in lock.queue:
            return WAITING, 0, count
        got = lock.hold(wait.owner)
        if got is not None and got.request == wait.request:
            return GRANTED, got.token, got.count
        return DEADLOCK, 0, count

    def _check_cycle(self, session: int, request: int, cycle: Any, stuck: set[Owner]) -> None:
        """Assert that `cycle` is a real cycle that starts with the correct victim."""
        owners = [(turn[0], turn[1]) for turn in cycle]
        assert max(owners) == owners[0], "the victim is not the youngest owner"
        assert set(owners) <= stuck and len(set(owners)) == len(owners)
        for at, turn in enumerate(cycle):
            after = cycle[(at + 1) % len(cycle)]
            lock, owner, other = self.locks[turn[3]], owners[at], (after[0], after[1])
            wait = lock.wait(owner)
            assert wait is not None and wait.mode == turn[4]
            if at == 0:
                assert (owner[0], wait.request) == (session, request)
            if after[5]:
                hold = lock.hold(other)
                assert hold is not None and hold.token == after[5]
                assert (wait.mode, lock.mode) != (S, S)
            else:
                before = lock.queue[: lock.queue.index(wait)]
                (ahead,) = [each for each in before if each.owner == other]
                assert (wait.mode, ahead.mode) != (S, S)

    def _settle(self) -> None:
        """Grant every lock to its next eligible waiters."""
        for lock in self.locks.values():
            while (wait := lock.next(self.now)) is not None:
                lock.queue.remove(wait)
                token = self._token(wait.owner[0], wait.request)
                hold = lock.hold(wait.owner)
                if hold is None:
                    lock.mode = wait.mode
                    lock.holds.append(Hold(wait.owner, wait.lease, token, wait.request, wait.delay))
                else:
                    lock.mode, hold.token, hold.request = X, token, wait.request
                if (wait.owner[0], wait.request) != self._asked:
                    self._told.append((wait.owner[0], wait.request, GRANTED))
        for name in [
            name
            for name, lock in self.locks.items()
            if not (lock.holds or lock.queue or lock.free_at)
        ]:
            del self.locks[name]

    def _token(self, session: int, request: int) -> int:
        assert (session, request) in self._tokens, (
            f"{session}.{request} is next but was not granted"
        )
        token = self._tokens.pop((session, request))
        assert token not in {hold.token for lock in self.locks.values() for hold in lock.holds}
        self.last_token = max(self.last_token, token)
        self._grants += 1
        return token

    def _end(self, lock: Lock, wait: Wait, outcome: int) -> None:
        lock.queue.remove(wait)
        session = wait.owner[0]
        if outcome == CANCELLED or (session, wait.request) == self._asked:
            self._remember(session, wait.request, outcome)
        else:
            self._notify(session, wait.request, outcome)

    def _notify(self, session: int, request: int, outcome: int, token: int = 0) -> None:
        if session not in self.over:
            self._told.append((session, request, outcome))
            self._remember(session, request, outcome, token)

    def _remember(self, session: int, request: int, outcome: int, token: int = 0) -> None:
        if session not in self.over:
            ended = self.ended.setdefault(session, {})
            ended[request] = (outcome, token)
            for oldest in list(ended)[:-REMEMBERED]:
                del ended[oldest]

    # --- deadlock detection ---------------------------------------------------------------

    def stuck(self) -> set[Owner]:
        if not any(lock.queue for lock in self.locks.values()):
            return set()
        locks = [lock.copy() for lock in self.locks.values()]
        for lock in locks:
            lock.free_at = 0
        while True:
            for lock in locks:
                while (wait := lock.next(0)) is not None:
                    lock.queue.remove(wait)
                    lock.mode = wait.mode
                    if not wait.upgrade:
                        lock.holds.append(Hold(wait.owner, 0, 0, 0, 0))
            waiting = {wait.owner for lock in locks for wait in lock.queue}
            done = [
                (lock, hold) for lock in locks for hold in lock.holds if hold.owner not in waiting
            ]
            if not done:
                return waiting
            for lock, hold in done:
                lock.holds.remove(hold)


def _to_model_reply(answer: Any) -> Any:
    """Convert a reply to the model's form, in which a rejection is only its code."""
    match answer:
        case e.Confirm():
            return None
        case e.Refuse():
            return int(answer.code)
    value = answer.value
    return tuple(value[:3]) if isinstance(value, tuple) and len(value) == 4 else value
