"""Simulated lock client: the real session core, driven by several lock owners.

    workers --requests--> core.locks --operations--> link

A recorder observes all traffic on the link.
"""

from functools import partial
from typing import Any

from broker.client.core import ClientCore
from broker.client.locks.calls import Acquire, Key, LockCall, Release
from broker.client.session.calls import Call
from broker.errors import Deadlock
from broker.protocol import AnyOperation, BreakLock, decode_answers
from tests.chaos.histories.recorder import Recorder, lock_name
from tests.chaos.histories.register import FencedRegister
from tests.simulation.locks.plan import Plan
from tests.simulation.locks.worker import OwnerSteps, Worker
from tests.simulation.timed.client import Callback, TimedClient

WAKE_MS = 0.05
"""Delay between the arrival of a response and the resumption of the waiting owner."""


class LockClient(TimedClient):
    """Simulated process that uses locks. Its replacements after a crash keep the same `name`."""

    def __init__(
        self,
        *arguments: Any,
        plan: Plan,
        register: FencedRegister,
        recorders: list[Recorder],
        broken: dict[str, int],
        **named: Any,
    ) -> None:
        self.plan, self.register, self.recorders = plan, register, recorders
        self._broken = broken  #: forcibly released lock -> highest affected token
        self.workers: list[Worker] = []
        super().__init__(*arguments, **named)

    # --- process lifecycle ----------------------------------------------------------------

    def _open_session(self) -> None:
        self.sessions += 1
        self.core = ClientCore(
            token=self._chance.randbytes(16),
            grace_ms=self.plan.grace_ms,
            repeat_ms=self.plan.repeat_ms,
            lease_clock=lambda: int(self.clock.now),
        )
        self._node = None
        self._acking, self._consumers, self._declared = [], [], []
        self._recorder = Recorder(f"{self.name}/{self.sessions}", self.clock.world_at)
        self.recorders.append(self._recorder)
        self.workers = []
        for agent in range(self.plan.agents):
            worker = Worker(self, agent, self.plan, self._chance)
            self.workers.append(worker)
            self._step(self.core, worker.steps())

    # --- lock owners ----------------------------------------------------------------------

    def _step(self, core: ClientCore, life: OwnerSteps) -> None:
        """Advance an owner's generator to its next sleep or request."""
        if core is not self.core or core.error is not None or self.stopped:
            return
        wanted = next(life)
        if isinstance(wanted, LockCall):
            wanted.waiters.append(Callback(partial(self._ended, core, life, wanted)))
            core.locks.add(wanted)
            if wanted.ends_ms is not None and not isinstance(wanted, Release):
                left = max(0.0, self.clock.world_at(wanted.ends_ms) - self._world.now)
                if not wanted.non_blocking:
                    self._later(left, partial(self._give_up, core, wanted))
        else:
            self._later(wanted, partial(self._step, core, life))
        self._transmit()

    def _ended(self, core: ClientCore, life: OwnerSteps, ask: LockCall) -> None:
        self._check(ask)
        self._later(WAKE_MS, partial(self._step, core, life))

    def _give_up(self, core: ClientCore, ask: LockCall) -> None:
        """Cancel a request whose timeout has expired."""
        if core is self.core and not ask.done and not self.stopped:
            core.locks.drop(ask)
            self._transmit()

    def read(self, key: Key, token: int) -> int:
        """Read the register protected by a lock, presenting a fencing token."""
        return self.register.read(lock_name(*key[:2]), token)

    def write(self, key: Key, token: int, number: int) -> None:
        """Write to the register protected by a lock, recording whether the lock is still held."""
        domain, name, agent = key
        recorder, now = self._recorder, self._world.now
        owner = f"{recorder.session}.{agent}"
        lock = lock_name(domain, name)
        valid = recorder.is_held(domain, name, agent, token, now)
        valid = valid and token > self._broken.get(lock, 0)
        self.register.write(lock, owner, token, number, at=now, valid=valid)

    def _check(self, ask: LockCall) -> None:
        """Check that the result of a completed request is valid."""
        text = f"{self.name}: {ask.key}: {ask.error}"
        if isinstance(ask.error, Deadlock) and not ask.error.cycle:
            self.history.faults.append(("deadlock error includes the cycle", text))
        if isinstance(ask, Acquire) and ask.error is None:
            until = self._recorder.own_until.get(ask.value.lease.number, 0.0)
            if self.clock.now >= until:
                text = f"{self.name}: {ask.key} is granted at {self.clock.now}, after {until}"
                self.history.faults.append(("no success after the deadline", text))

    def break_lock(self, domain: str, name: str) -> None:
        """Forcibly release a lock, as an operator would."""
        self.core.request(Call(), lambda seq: BreakLock(seq, domain, name))
        self._transmit()

    @property
    def idle(self) -> bool:
        """Whether no owner holds or is waiting for a lock."""
        return all(worker.idle for worker in self.workers)

    # --- link -----------------------------------------------------------------------------

    def receive(self, identity: bytes, frame: bytes) -> None:
        if identity == self._identity and not self.stopped and not self.paused:
            for answer in decode_answers(frame):
                self._recorder.received(answer, self._world.now)
        super().receive(identity, frame)
        self._find_faults()

    def _transmit_operations(self, operations: list[AnyOperation]) -> None:
        for operation in operations:
            self._recorder.sent(operation, self._world.now, self.clock.now)
        super()._transmit_operations(operations)

    def _find_faults(self) -> None:
        self.history.faults += self._recorder.faults
        self._recorder.faults.clear()
