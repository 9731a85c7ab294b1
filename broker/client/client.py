"""The `Client` class: a session with the cluster and the blocking API of every service.

User management is inherited from `AccessCalls`. `ClientCore` holds the per-service session state.
"""

from collections.abc import Callable
from typing import Any

from broker.client.access import AccessCalls
from broker.client.cache.admin import Caches
from broker.client.cache.cache import Cache, checked_options
from broker.client.cache.copies import CacheSettings
from broker.client.core import ClientCore
from broker.client.locks.admin import Locks
from broker.client.locks.locking import BlockingLocks
from broker.client.queues.calls import Publishing
from broker.client.queues.channel import Channel
from broker.client.queues.consuming import ConsumerManager
from broker.client.queues.deliveries import Delivery
from broker.client.queues.events import Event
from broker.client.queues.history import QueueHistoryCalls
from broker.client.queues.keys import KeyCalls
from broker.client.queues.messages import Messages
from broker.client.queues.topology import QueueInfo, TopologyCalls  # noqa: F401  for old pickles
from broker.client.results import Results
from broker.client.session.calls import WINDOW, WINDOW_BYTES, Call
from broker.client.session.checks import check_sendable, checked_seconds
from broker.client.session.session import SessionSettings, check_positive
from broker.client.tasks.calls import Tasks
from broker.errors import ConfigError
from broker.protocol import Describe


class Client(
    Publishing, TopologyCalls, Messages, KeyCalls, QueueHistoryCalls, BlockingLocks, AccessCalls
):
    """A synchronous client of a RaftMQ cluster. It connects lazily, on the first call.

    Any call may raise `ConnectFailed`, `SessionExpired` or `ClientClosed` (all subclasses of
    `Unavailable`), or `DeadlineExceeded` if it times out. If the broker rejects a call, the call
    raises a subclass of `Refused`.

    Args:
        url: The nodes, user and virtual host. See `broker.client.session.url` for the syntax.
        timeout: Default timeout for each call, in seconds.
        connect_timeout: Seconds allowed for finding a node and opening the session.
        grace: Seconds for which the cluster keeps the session after the connection is lost. 0
            selects the cluster's `grace_ms`. The cluster may cap this value.
        reconnect: Seconds for which the client tries to reconnect before it fails.
        publish_window: Maximum number of unconfirmed messages from `publish_nowait`.
        publish_window_bytes: Maximum total size of those messages, in bytes.
        reopens: If true, the next call after a lost session opens a new session; use this for
            clients that only publish or cache. If false, all later calls raise the error that
            ended the session. Locks are always lost with their session, and a client that has
            consumers fails regardless of this option.
        name: A label that operators see in the list of sessions.
        silence_grace: A longer `grace` for when the cluster has not seen the connection close, as
            in a network interruption.
        keeps_reconnecting: Called with the seconds since the connection was lost. While it returns
            True, `reconnect` does not expire. It runs in the I/O thread and must not block.
    """

    def __init__(
        self,
        url: str = "raftmq://127.0.0.1:7650//",
        *,
        timeout: float = 10.0,
        connect_timeout: float = 4.0,
        grace: float = 5.0,
        reconnect: float = 15.0,
        publish_window: int = WINDOW,
        publish_window_bytes: int = WINDOW_BYTES,
        reopens: bool = False,
        name: str = "",
        silence_grace: float = 0.0,
        keeps_reconnecting: Callable[[float], bool] | None = None,
    ) -> None:
        """Create the client without connecting. Raise `ConfigError` if an argument is invalid."""
        super().__init__(
            url,
            ClientCore,
            SessionSettings(
                timeout,
                connect_timeout,
                grace,
                reconnect,
                reopens,
                name,
                silence_grace,
                keeps_reconnecting,
            ),
        )
        check_positive(publish_window=publish_window, publish_window_bytes=publish_window_bytes)
        self._publish_window = publish_window
        self._publish_window_bytes = publish_window_bytes
        self._pipeline = self.pipeline()
        self._caches: dict[str, CacheSettings] = {}

    # --- events ---------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return a file descriptor that is readable whenever `next_event` would not block."""
        io = self.io_thread()
        return io.part(ConsumerManager).events.fileno(io)

    @property
    def events_waiting(self) -> int:
        """Number of events that `next_event` can return without blocking."""
        return len(self.io_thread().part(ConsumerManager).events.queue)

    def next_event(self, timeout: float | None) -> Event | None:
        """Return the next `Delivery` or `ConsumerCancelled` event, or None on timeout.

        If the client has failed, raise the error that caused the failure.

        Args:
            timeout: Seconds to wait. 0 returns immediately and None waits indefinitely.
        """
        io = self.io_thread()
        return io.part(ConsumerManager).events.next(io, timeout)

    def dispatch(self, timeout: float | None) -> bool:
        """Pass the next event to its consumer's `on_delivery` or `on_cancel` callback.

        Return False if no event arrived within `timeout`, which works as in `next_event`.
        """
        event = self.next_event(timeout)
        if event is None:
            return False
        consumer = event.consumer
        if isinstance(event, Delivery):
            if consumer.on_delivery is not None:
                consumer.on_delivery(event)
        elif consumer.on_cancel is not None:
            consumer.on_cancel(consumer)
        return True

    def channel(self) -> Channel:
        """Open a new channel on this session."""
        return Channel(self, self.io_thread())

    # --- the cluster ----------------------------------------------------------------------

    def describe(self, info: dict[str, Any], *, timeout: float | None = None) -> None:
        """Attach a description to this session, which operators see in the list of sessions.

        The new description replaces any previous one. The cluster discards the description when the
        session moves to another node or its node restarts.

        Raises:
            InvalidArgument: `info` exceeds the size limit for message headers.
        """
        self.call(lambda seq: Describe(seq, info), timeout)

    def describe_nowait(self, info: dict[str, Any]) -> None:
        """Call `describe` without waiting for the response. A rejection is ignored."""
        io = self.io_thread()
        check_sendable(Describe(0, info))
        io.submit(io.core.request, Call(), lambda seq: Describe(seq, info))

    # --- results --------------------------------------------------------------------------

    @property
    def results(self) -> Results:
        """The result store, which holds key-value pairs, counters and chords."""
        return Results(self)

    # --- tasks ----------------------------------------------------------------------------

    @property
    def tasks(self) -> Tasks:
        """Celery task history, task statistics and records of lost workers."""
        return Tasks(self.call)

    # --- caches ---------------------------------------------------------------------------

    def cache(
        self,
        name: str,
        *,
        capacity_bytes: int = 64 << 20,
        policy: str = "lru",
        lease: float = 2.0,
        volatile: bool = False,
        write_back: float = 1.0,
        serializer: str = "msgpack",
        fallback: bool = False,
        timeout: float | None = None,
    ) -> Cache:
        """Return a coherent cache in the client's virtual host. Nothing is sent until first use.

        All `Cache` objects of a client that have the same name share their local copies, so they
        must use the same options, except for `fallback` and `timeout`.

        Args:
            name: The name of the cache.
            capacity_bytes: Maximum total size of the copies in this process. Evicted values remain
                in the cluster.
            policy: The eviction policy: "lru" (least recently used) or "lfu" (least frequently
                used).
            lease: Seconds for which this process may serve its copies without contact with the
                cluster. If the process crashes or is partitioned, a write to a key that it has
                cached is delayed by at most this long.
            volatile: If true, writes go to this process's memory and are sent to the cluster every
                `write_back` seconds, or when another process needs the key. Unsent writes are lost
                if the process crashes or is partitioned for longer than its lease. `stats().lost`
                counts the losses that the process detects.
            write_back: Seconds between write-backs of a volatile cache.
            serializer: "msgpack", "json", "bytes" or "pickle"; see
                `broker.client.cache.serializers`. All except "bytes" store integers natively, so
                that `incr` works on them.
            fallback: If true, read the latest value from the leader without caching it when a read
                gets no response within half its timeout, or when the cluster has reached its limit
                of caching processes.
            timeout: Default timeout for each call, in seconds. None selects the client's.

        Raises:
            ConfigError: An option differs from an earlier call with the same name.
        """
        options = checked_options(
            name, capacity_bytes, policy, lease, volatile, write_back, serializer
        )
        known = self._caches.setdefault(name, options)
        for option, value, other in zip(options._fields, options, known, strict=True):
            if value != other:
                name_of = option.removesuffix("_ms")
                text = f"{name_of} is {value!r}, but the cache was already created with {other!r}"
                raise ConfigError(f"cache {name!r}: {text}")
        if timeout is not None:
            checked_seconds("timeout", timeout, 0.0)
        return Cache(lambda: self, options, fallback=fallback, timeout=timeout)

    # --- locks ----------------------------------------------------------------------------

    @property
    def locks(self) -> Locks:
        """Administrative interface for inspecting and breaking the virtual host's locks."""
        return Locks(self.call)

    # --- caches ---------------------------------------------------------------------------

    @property
    def caches(self) -> Caches:
        """Administrative interface for inspecting and flushing the virtual host's caches."""
        return Caches(self.call)
