"""Builds the lock history of one session from the traffic on its connection.

    sent(operation), heard(answer)  -> operations with outcomes, leases with deadlines

The recorder sits between a client and its sockets, and does not trust the client's own bookkeeping
or deadlines. A lease counts from the time its renewal was first sent. A resent operation must get
the same response as before.
"""

from collections.abc import Callable
from typing import Any

from broker.protocol import (
    AcquireLock,
    AnyAnswer,
    AnyOperation,
    AskLocks,
    CancelLock,
    CloseLease,
    ConvertLock,
    LockNews,
    OpenLease,
    RefusedAnswer,
    ReleaseLock,
    RenewLeases,
    Replied,
    Welcome,
)
from broker.wire.locks import LockOutcome
from tests.chaos.histories.history import NEVER, End, Kind, Lease, Mode, Operation, Step

DRIFT_SHARE = 0.99
MARGIN_MS = 10.0

_ENDS = {
    LockOutcome.BUSY: End.BUSY,
    LockOutcome.TIMEOUT: End.TIMEOUT,
    LockOutcome.DEADLOCK: End.DEADLOCK,
    LockOutcome.CANCELLED: End.CANCELLED,
    LockOutcome.LOST: End.LOST,
    LockOutcome.BROKEN: End.LOST,
}

_TAKEN = (LockOutcome.LOST, LockOutcome.BROKEN)

_OnLocks = (
    OpenLease,
    CloseLease,
    RenewLeases,
    AcquireLock,
    ConvertLock,
    ReleaseLock,
    CancelLock,
    AskLocks,
)
OnLocks = (
    OpenLease
    | CloseLease
    | RenewLeases
    | AcquireLock
    | ConvertLock
    | ReleaseLock
    | CancelLock
    | AskLocks
)


def lock_name(domain: str, name: str) -> str:
    """Return the name of a lock in a history."""
    return f"{domain}/{name}"


class Recorder:
    """Records one client session. Times are in ms; leases run on the client's clock."""

    def __init__(self, client: str, world_of: Callable[[float], float] = lambda own: own) -> None:
        """`world_of` converts a time on the client's clock to the history's clock."""
        self.client = client
        self.session = 0
        self.faults: list[tuple[str, str]] = []  #: (rule, description of the violation)
        self.until: dict[int, float] = {}  #: lease deadlines on the history's clock
        self.gone: dict[int, float] = {}
        self.own_until: dict[int, float] = {}  #: lease deadlines on the client's clock
        self._world_of = world_of
        self._asked: dict[int, tuple[OnLocks, float]] = {}  #: operation and first send time
        self._ttl: dict[int, int] = {}
        self._operations: dict[int, Operation] = {}
        self._leases: dict[tuple[str, str, int], int] = {}  #: (domain, name, agent) -> lease
        self._closed: set[int] = set()
        self._holds: dict[tuple[str, str, int], tuple[int, int, int]] = {}
        """(domain, name, agent) -> (token, count, lease), for holds not yet being released."""
        self._given: dict[tuple[str, int], tuple[str, tuple[str, str, int]]] = {}

    # --- traffic --------------------------------------------------------------------------

    def sent(self, operation: AnyOperation, now: float, own: float) -> None:
        """Record that an operation was sent or resent. `own` is the client's time."""
        if not isinstance(operation, _OnLocks) or operation.seq in self._asked:
            return
        self._asked[operation.seq] = (operation, own)
        match operation:
            case OpenLease(lease=lease, ttl_ms=ttl_ms):
                self._ttl[lease] = ttl_ms
            case CloseLease(lease=lease):
                self.cut_short(lease, now)
            case AcquireLock(domain=domain, name=name, agent=agent, lease=lease):
                self._leases[domain, name, agent] = lease
                self._begin(Kind.ACQUIRE, operation, now, lease)
            case ConvertLock(domain=domain, name=name, agent=agent):
                lease = self._leases.get((domain, name, agent), 0)
                self._begin(Kind.CONVERT, operation, now, lease)
            case ReleaseLock(domain=domain, name=name, agent=agent):
                lease = self._leases.get((domain, name, agent), 0)
                self._begin(Kind.RELEASE, operation, now, lease)
                self._less((domain, name, agent))
            case _:
                pass

    def received(self, answer: AnyAnswer, now: float) -> None:
        """Record a received response."""
        match answer:
            case Welcome(session=session):
                self.session = session
            case Replied(seq=seq, value=value) if seq in self._asked:
                self._answered(*self._asked[seq], value, now)
            case RefusedAnswer(seq=seq) if seq in self._operations:
                self._end(seq, now, End.REFUSED, 0, 0, ())
            case LockNews(request=request, outcome=outcome, token=token, cycle=cycle):
                self._record_outcome(request, outcome, token, 1, cycle, now)
            case _:
                pass

    def is_held(self, domain: str, name: str, agent: int, token: int, now: float) -> bool:
        """Return whether the client may still rely on the grant with this token."""
        held, _, lease = self._holds.get((domain, name, agent), (0, 0, 0))
        return held == token and lease not in self.gone and now < self.until.get(lease, 0.0)

    def cut_short(self, lease: int, now: float) -> None:
        """End a lease's guarantee now, regardless of any responses that arrive later."""
        self._closed.add(lease)
        self.until[lease] = min(now, self.until.get(lease, now))

    def holder_of(self, lock: str, token: int) -> tuple[str, tuple[str, str, int]] | None:
        """Return the owner that was granted a token, and its (domain, name, agent)."""
        return self._given.get((lock, token))

    # --- the history ----------------------------------------------------------------------

    def operations(self) -> list[Operation]:
        """Return all operations. A grant received after its deadline counts as unknown."""
        return [self._in_time(operation) for operation in self._operations.values()]

    def leases(self) -> list[Lease]:
        return [
            Lease(self._name(lease), until, self.gone.get(lease, NEVER))
            for lease, until in self.until.items()
        ]

    def _in_time(self, operation: Operation) -> Operation:
        late = operation.ended > self.until.get(_number(operation.lease), NEVER)
        if late and operation.granted:
            return operation._replace(ended=NEVER, end=End.UNKNOWN, count=0)
        return operation

    # --- internals ------------------------------------------------------------------------

    def _name(self, lease: int) -> str:
        return f"{self.session}:{lease}"

    def _begin(
        self, kind: Kind, asked: AcquireLock | ConvertLock | ReleaseLock, now: float, lease: int
    ) -> None:
        is_release = isinstance(asked, ReleaseLock)
        self._operations[asked.seq] = Operation(
            kind,
            lock_name(asked.domain, asked.name),
            f"{self.session}.{asked.agent}",
            self._name(lease),
            now,
            mode=Mode.EXCLUSIVE if is_release else Mode(asked.mode),  # type: ignore[union-attr]
            limit=getattr(asked, "limit", 0),
            token=getattr(asked, "token", 0),
            waits=getattr(asked, "wait_ms", 0) != 0,
            delay=getattr(asked, "delay_ms", 0) > 0,
            domain=asked.domain,
        )

    def _answered(self, asked: OnLocks, own: float, value: Any, now: float) -> None:
        match asked:
            case OpenLease(lease=lease):
                self._renew(lease, own)
            case RenewLeases(leases=leases):
                for lease, lives in zip(leases, value, strict=True):
                    if lives:
                        self._renew(lease, own)
                    elif lives is False:
                        self._is_gone(lease, now)
            case AcquireLock(seq=seq, lease=lease):
                self._renew(lease, own)
                outcome, token, count, cycle = value
                self._record_outcome(seq, outcome, token, count, cycle, now)
            case ConvertLock(seq=seq):
                outcome, token, count, cycle = value
                self._record_outcome(seq, outcome, token, count, cycle, now)
            case ReleaseLock(seq=seq):
                left, _ = value
                self._end(seq, now, End.DONE, 0, left, ())
            case CancelLock(request=request):
                outcome, token, count, cycle = value
                self._record_outcome(request, outcome, token, count, cycle, now)
            case AskLocks(requests=requests):
                for request, (outcome, token, cycle) in zip(requests, value, strict=True):
                    self._record_outcome(request, outcome, token, 1, cycle, now)
            case CloseLease():
                pass

    def _renew(self, lease: int, own: float) -> None:
        """Extend a lease to one ttl after the request was first sent, whatever its outcome."""
        if lease in self.gone or lease in self._closed:
            return  # a stale response
        deadline = own + self._ttl[lease] * DRIFT_SHARE - MARGIN_MS
        until = self._world_of(deadline)
        self.until[lease] = max(until, self.until.get(lease, until))
        self.own_until[lease] = max(deadline, self.own_until.get(lease, deadline))

    def _is_gone(self, lease: int, now: float) -> None:
        self.gone.setdefault(lease, now)

    def _less(self, key: tuple[str, str, int]) -> None:
        token, count, lease = self._holds.get(key, (0, 0, 0))
        if count > 1:
            self._holds[key] = (token, count - 1, lease)
        else:
            self._holds.pop(key, None)

    def _record_outcome(
        self, request: int, outcome: int, token: int, count: int, cycle: Any, now: float
    ) -> None:
        """Record a status update for a request or for the lock that it granted."""
        operation = self._operations.get(request)
        if operation is None or outcome == LockOutcome.UNKNOWN:
            return
        if outcome == LockOutcome.WAITING:
            if operation.end is End.UNKNOWN and operation.queued == NEVER:
                self._operations[request] = operation._replace(queued=now)
        elif outcome == LockOutcome.GRANTED:
            self._end(request, now, End.DONE, token, count, ())
        elif outcome in _TAKEN and token and operation.end is End.UNKNOWN:
            # The lock was granted and lost before the client could use it.
            self._operations[request] = operation._replace(token=token)
            if outcome == LockOutcome.LOST:
                self._is_gone(_number(operation.lease), now)
        elif operation.end is not End.DONE:
            self._end(request, now, _ENDS[LockOutcome(outcome)], 0, 0, _steps(cycle))
            if outcome == LockOutcome.LOST:
                self._is_gone(_number(operation.lease), now)
        elif outcome == LockOutcome.LOST:
            self._is_gone(_number(operation.lease), now)

    def _end(
        self, seq: int, now: float, end: End, token: int, count: int, cycle: tuple[Step, ...]
    ) -> None:
        operation = self._operations[seq]
        if operation.end is not End.UNKNOWN:
            if operation.end is not end or (token and operation.token != token):
                text = f"{self.client}: {operation} is now {end.name} {token}"
                self.faults.append(("a repeat has the same answer", text))
            return
        if end is End.DONE and operation.kind is not Kind.RELEASE:
            asked, _ = self._asked[seq]
            assert isinstance(asked, AcquireLock | ConvertLock)
            key, lease = (asked.domain, asked.name, asked.agent), _number(operation.lease)
            _, held, _ = self._holds.get(key, (0, 0, 0))
            self._given[operation.lock, token] = (operation.owner, key)
            self._holds[key] = (token, held if operation.kind is Kind.CONVERT else count, lease)
        self._operations[seq] = operation._replace(
            ended=now, end=end, token=token or operation.token, count=count, cycle=cycle
        )


def _number(lease: str) -> int:
    return int(lease.partition(":")[2])


def _steps(cycle: Any) -> tuple[Step, ...]:
    return tuple(
        Step(f"{session}.{agent}", lock_name(domain, name), Mode(mode), token)
        for session, agent, domain, name, mode, token in cycle or ()
    )
