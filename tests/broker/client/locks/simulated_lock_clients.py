"""A single-threaded lock client connected directly to a real `LockMachine`.

Every request is applied and answered before `submit` returns, unless `busy` is set.
"""

from typing import Any

from broker.client.locks.requests import LockRequests
from broker.client.session.calls import Call
from broker.client.session.io_thread import raise_copy
from broker.client.session.lease_clock import lease_clock
from broker.client.session.sender import Sender
from broker.client.session.waiting import Platform
from broker.core.shard.contract import Context, Refusal
from broker.core.shard.limits import Limits
from broker.errors import DeadlineExceeded, refusal
from broker.protocol import (
    AcquireLock,
    CancelLock,
    CloseLease,
    ConvertLock,
    LockNews,
    OpenLease,
    ReleaseLock,
)
from broker.services.locks.machine import LockMachine
from broker.wire.commands import (
    LeaseClose,
    LeaseOpen,
    LockAcquire,
    LockBreak,
    LockCancel,
    LockConvert,
    LockRelease,
)
from broker.wire.effects import LockNotification

SESSION = 7


def command(op: Any, session: int) -> Any:
    """Translate a client operation into a command, as the session's node would."""
    match op:
        case OpenLease(seq, _, lease, ttl_ms):
            return LeaseOpen(session, seq, seq, lease, ttl_ms)
        case CloseLease(seq, _, lease):
            return LeaseClose(session, seq, seq, lease)
        case AcquireLock(seq, domain, lease, name, mode, limit, agent, wait_ms, delay_ms, note):
            return LockAcquire(
                session, seq, seq, lease, "/", domain, name, mode, limit, agent, wait_ms,
                delay_ms, note,
            )  # fmt: skip
        case ConvertLock(seq, domain, name, agent, mode, wait_ms):
            return LockConvert(session, seq, seq, "/", domain, name, agent, mode, wait_ms)
        case ReleaseLock(seq, domain, name, agent, token):
            return LockRelease(session, seq, seq, "/", domain, name, agent, token)
        case CancelLock(seq, _, request):
            return LockCancel(session, seq, seq, request)
        case _:
            raise AssertionError(f"{op} is not expected")


class SimulatedLockClients:
    """A stand-in for the client and its I/O thread, as used by locks."""

    timeout = 5.0
    is_open = False  #: disables inspection requests

    def __init__(self) -> None:
        self.context = Context(1, 2, lambda vhost, name: 1, Limits())
        self.machine = LockMachine(self.context)
        self.busy = False
        self.error = None
        self.platform = Platform()
        self._seq = 0
        self.sender = Sender(lease_clock=lease_clock)
        self.requests = LockRequests(self.sender)

    # --- client and I/O thread interface -----------------------------------------------

    def io_thread(self, timeout: float | None = None) -> SimulatedLockClients:
        return self

    def part(self, kind: type[Any]) -> Any:
        assert kind is LockRequests
        return self.requests

    def submit(self, act: Any, *arguments: Any) -> None:
        act(*arguments)
        self.work()

    def wait(self, call: Call, timeout: float | None) -> Any:
        """Return the result without blocking, because no reply can arrive later."""
        if not call.done:
            raise DeadlineExceeded("no answer")
        if call.error is not None:
            raise_copy(call.error)
        return call.value

    # --- the cluster ----------------------------------------------------------------------

    def work(self) -> None:
        while not self.busy and (operations := self.sender.take(0)):
            for op in operations:
                answer = self.perform(command(op, SESSION))
                if isinstance(answer, Refusal):
                    self.sender.reject(op.seq, refusal(answer.code, answer.text))
                else:
                    self.sender.resolve(op.seq, 1 if isinstance(op, OpenLease) else answer)

    def perform(self, operation: Any) -> Any:
        """Apply a command, forward its notifications to the client, and return the reply."""
        self.context.effects = []
        answer = self.machine.commands()[type(operation)](operation)
        for effect in self.context.effects:
            assert isinstance(effect, LockNotification)
            if effect.session == SESSION:
                told = (effect.request, effect.outcome, effect.token, effect.cycle)
                self.requests.on_notification(LockNews(1, *told))
        return answer

    # --- other sessions -------------------------------------------------------------------

    def take(self, name: str, session: int = 1) -> int:
        """Acquire the lock `name` in another session and return the fencing token."""
        self._seq += 1
        self.perform(LeaseOpen(session, self._seq, self._seq, 1, 10_000))
        self._seq += 1
        seq = self._seq
        answer = self.perform(LockAcquire(session, seq, seq, 1, "/", "", name, 1, 0, 1, 0, 0, ""))
        return int(answer[1])

    def release_other(self, name: str, session: int = 1) -> None:
        self._seq += 1
        self.perform(LockRelease(session, self._seq, self._seq, "/", "", name, 1, 0))

    def break_(self, name: str) -> None:
        self._seq += 1
        self.perform(LockBreak(2, self._seq, self._seq, "/", "", name, 0))

    @property
    def held(self) -> int:
        return self.machine.registry.holds
