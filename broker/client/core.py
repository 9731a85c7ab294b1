"""Assembles a `SessionCore` with the state of every service that the client offers."""

from collections.abc import Callable

from broker.client.cache.coherence import CacheCoherence, CacheStatsReporter
from broker.client.locks.requests import LockRequests
from broker.client.queues.consuming import ConsumerManager
from broker.client.result_watches import Watches
from broker.client.session.core import SessionCore
from broker.client.session.sender import REPEAT_MS, Sender
from broker.client.tasks.revocations import Revocations
from broker.protocol import VERSION, Hello


class ClientCore(SessionCore):
    """Session state machine with support for consumers, result watches, locks and caches."""

    def __init__(
        self,
        *,
        token: bytes,
        vhost: str = "/",
        user: str = "guest",
        credentials: dict[str, bytes] | None = None,
        grace_ms: int = 5_000,
        about: dict[str, str] | None = None,
        repeat_ms: int = REPEAT_MS,
        lease_clock: Callable[[], int] = lambda: 0,
    ) -> None:
        sender = Sender(repeat_ms, lease_clock)
        self.consuming = ConsumerManager(sender)
        self.watches = Watches(sender)
        self.locks = LockRequests(sender)
        self.cache = CacheCoherence(sender, vhost)
        super().__init__(
            sender,
            (
                self.consuming,
                self.watches,
                self.locks,
                self.cache,
                CacheStatsReporter(sender, self.cache),
                Revocations(),
            ),
            Hello(VERSION, 0, token, vhost, user, credentials or {}, grace_ms, about or {}),
        )
