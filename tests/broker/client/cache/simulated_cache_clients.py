"""Single-threaded cache clients connected directly to a shared fake directory.

Every request is processed, and every client notified, before `submit` returns, unless `mute` is
set.
"""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, cast

from broker.client.cache.cache import Cache, checked_options
from broker.client.cache.coherence import CacheCoherence
from broker.client.client import Client
from broker.client.locks.locking import BlockingLocks
from broker.client.session.calls import Call
from broker.client.session.io_thread import raise_copy
from broker.client.session.lease_clock import lease_clock
from broker.client.session.sender import Sender
from broker.errors import DeadlineExceeded, refusal
from broker.protocol import Invalidated, RefusedAnswer, Replied
from tests.broker.client.cache.fake_directory import FakeDirectory
from tests.broker.client.locks.simulated_lock_clients import SimulatedLockClients


class CacheClient(BlockingLocks):
    """A stand-in for the client and its I/O thread, as used by caches and locks."""

    timeout = 0.0  #: no reply can arrive while a caller waits
    is_open = True
    reopens = False
    error = None  # type: ignore[assignment]

    def __init__(self, town: SimulatedCacheClients, number: int) -> None:
        self.town, self.number = town, number
        self.platform = self
        self.green = False
        self.cut = False  #: drops all traffic in both directions
        self.sender = Sender(lease_clock=lambda: town.now_ms)
        self.coherence = CacheCoherence(self.sender, "/")
        self.coherence.shards = 2

    def cache(self, name: str = "c", **how: Any) -> Cache:
        own = {key: how.pop(key) for key in ("fallback", "timeout") if key in how}
        defaults: dict[str, Any] = {
            "capacity_bytes": 1 << 20,
            "policy": "lru",
            "lease": 2.0,
            "volatile": False,
            "write_back": 1.0,
            "serializer": "msgpack",
        }
        options = checked_options(name, **(defaults | how))
        own = {"fallback": False, "timeout": None} | own
        return Cache(lambda: cast(Client, self), options, **own)

    # --- client and I/O thread interface -----------------------------------------------

    def io_thread(self, timeout: float | None = None) -> CacheClient:
        return self

    def part(self, kind: type[Any]) -> Any:
        return self.coherence if kind is CacheCoherence else self.town.locks.requests

    def native_lock(self) -> AbstractContextManager[Any]:
        return threading.RLock()

    def waiter(self) -> Any:
        raise AssertionError("waiting would block forever")

    def wake_up(self) -> None:
        """Do nothing, because there is no I/O thread."""

    def submit(self, act: Callable[..., None], *arguments: Any) -> None:
        act(*arguments)
        self.town.work()

    def wait(self, call: Call, timeout: float | None) -> Any:
        if not call.done:
            raise DeadlineExceeded("no answer")
        if call.error is not None:
            raise_copy(call.error)
        return call.value

    # --- replies from the directory -------------------------------------------------------

    def receive(self, answer: Any) -> None:
        match answer:
            case _ if self.cut:
                pass
            case Invalidated():
                self.coherence.on_invalidated(answer)
            case Replied():
                self.sender.resolve(answer.seq, answer.value)
            case RefusedAnswer():
                self.sender.reject(answer.seq, refusal(answer.code, answer.text))


class SimulatedCacheClients:
    """A fake directory and the clients connected to it."""

    def __init__(self) -> None:
        self.late_ms = 0
        self.mute = False
        self.locks = SimulatedLockClients()
        self.house = FakeDirectory(lambda: self.now_ms)
        self.clients: list[CacheClient] = []

    @property
    def now_ms(self) -> int:
        return lease_clock() + self.late_ms

    def client(self) -> CacheClient:
        client = CacheClient(self, len(self.clients) + 1)
        self.clients.append(client)
        return client

    def work(self) -> None:
        """Exchange messages until none are pending."""
        self.locks.work()
        again = True
        while again and not self.mute:
            again = False
            for client in self.clients:
                client.coherence.finish_turn(True)
                for op in client.sender.take(0):
                    again = True
                    if not client.cut:
                        self.house.handle_operation(client.number, op)
            self.house.work()
            out, self.house.out = self.house.out, []
            for number, answer in out:
                again = True
                self.clients[number - 1].receive(answer)

    def pass_time(self, ms: int) -> None:
        self.late_ms += ms
        self.work()
