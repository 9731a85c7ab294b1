"""The base of the lock and cache harnesses, in which the test acts as the cluster."""

from typing import Any

from broker.client.cache.coherence import CacheCoherence
from broker.client.locks.requests import LockRequests
from broker.client.session.sender import Sender
from broker.errors import RaftMQError


class PartHarness:
    """A connected client component with a manual clock and its unanswered requests."""

    part: LockRequests | CacheCoherence

    def __init__(self) -> None:
        self.now_ms = 1_000_000
        self.sender = Sender(lease_clock=lambda: self.now_ms)
        self.in_service = True

    @property
    def open(self) -> dict[int, Any]:
        """Unanswered operations by sequence number."""
        return {op.seq: op for op in self.sender.operations()}

    def take_sent(self, after_ms: int = 0) -> list[Any]:
        """Advance the clock by `after_ms` and return the operations sent, excluding retries."""
        self.now_ms += after_ms
        self.part.finish_turn(self.in_service)
        return self.sender.take(0)

    def one(self, kind: type[Any], after_ms: int = 0) -> Any:
        """Assert that exactly one operation is sent, of type `kind`, and return it."""
        (op,) = self.take_sent(after_ms)
        assert type(op) is kind, op
        return op

    def of(self, kind: type[Any], after_ms: int = 0) -> Any:
        """Return the only operation of type `kind` among those sent."""
        (op,) = [each for each in self.take_sent(after_ms) if type(each) is kind]
        return op

    def answer(self, op: Any, value: Any) -> None:
        self.sender.resolve(op.seq, value)

    def refuse(self, op: Any, error: RaftMQError) -> None:
        self.sender.reject(op.seq, error)
