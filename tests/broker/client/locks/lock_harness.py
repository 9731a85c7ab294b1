"""A harness for `LockRequests` in which the test answers requests in place of the cluster."""

from typing import Any

from broker.client.locks.calls import Acquire, Convert, HeldLock, LockSpec, Release
from broker.client.locks.requests import LockRequests
from broker.protocol import AcquireLock, LockNews, OpenLease
from broker.wire.locks import Cycle, LockOutcome, Mode
from tests.broker.client.part_harness import PartHarness

TTL_MS = 9_000
SHARD = 3

WAITING = (LockOutcome.WAITING, 0, 0, None)


def granted(token: int = 100, count: int = 1) -> tuple[int, int, int, None]:
    return (LockOutcome.GRANTED, token, count, None)


class LossRecorder:
    """A listener that records the reason for each lost lock."""

    def __init__(self) -> None:
        self.heard: list[str] = []

    def __call__(self, hold: HeldLock, reason: str) -> None:
        self.heard.append(reason)


class LockHarness(PartHarness):
    """A connected `LockRequests` with a manual clock and its unanswered requests."""

    def __init__(self) -> None:
        super().__init__()
        self.part: LockRequests = LockRequests(self.sender)
        self.part.session = 7

    def news(
        self, request: int, outcome: LockOutcome, token: int = 0, cycle: Cycle | None = None
    ) -> None:
        self.part.on_notification(LockNews(SHARD, request, outcome, token, cycle))

    # --- requests -------------------------------------------------------------------------

    def ask(
        self,
        name: str = "a",
        *,
        agent: int = 1,
        mode: Mode = Mode.EXCLUSIVE,
        ttl_ms: int = TTL_MS,
        wait_ms: int | None = None,
        tries: bool = False,
        ear: LossRecorder | None = None,
        domain: str = "",
    ) -> Acquire:
        ends = None if wait_ms is None else self.now_ms + wait_ms
        wish = LockSpec(domain, name, mode, 0, ttl_ms)
        ask = Acquire(wish, agent, ends, tries=tries, listener=ear)
        self.part.add(ask)
        return ask

    def asked(self, name: str = "a", **how: Any) -> tuple[Acquire, AcquireLock]:
        """Start an acquire, opening its lease if needed, and return the call and the request."""
        ask = self.ask(name, **how)
        (op,) = self.take_sent()
        if type(op) is OpenLease:
            self.answer(op, SHARD)
            (op,) = self.take_sent()
        assert type(op) is AcquireLock
        return ask, op

    def waiting(self, name: str = "a", **how: Any) -> tuple[Acquire, AcquireLock]:
        ask, op = self.asked(name, **how)
        self.answer(op, WAITING)
        assert not ask.done
        return ask, op

    def held(self, name: str = "a", token: int = 100, **how: Any) -> tuple[Acquire, HeldLock]:
        ask, op = self.asked(name, **how)
        self.answer(op, granted(token))
        assert ask.done and ask.hold is not None and ask.value is ask.hold
        return ask, ask.hold

    def release(self, ask: Acquire) -> Release:
        assert ask.hold is not None
        release = Release(ask, ask.hold)
        self.part.add(release)
        return release

    def convert(self, hold: HeldLock, mode: Mode, *, tries: bool = False) -> Convert:
        convert = Convert(hold, mode, None, tries=tries)
        self.part.add(convert)
        return convert
