"""`Client`: one session with the cluster, and the calls of all services. Its calls block.

`AccessCalls` has the calls for users and security, and `ClientCore` the parts of the session.
"""

from __future__ import annotations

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
from broker.client.queues.consuming import Consuming
from broker.client.queues.deliveries import Delivery
from broker.client.queues.events import Event
from broker.client.queues.keys import KeyCalls
from broker.client.queues.messages import Messages
from broker.client.queues.topology import TopologyCalls
from broker.client.results import Results
from broker.client.session.calls import WINDOW, WINDOW_BYTES, Call
from broker.client.session.checks import check_sendable, checked_seconds
from broker.client.session.sender import Build
from broker.client.session.session import SessionSettings, check_above_0
from broker.client.tasks.calls import Tasks
from broker.errors import ConfigError, PreconditionFailed
from broker.protocol import Describe
from broker.wire.features import Feature


class Client(Publishing, TopologyCalls, Messages, KeyCalls, BlockingLocks, AccessCalls):
    """A client of the cluster. It connects at the first call.

    url              the nodes, the user and the virtual host: see `broker.client.session.url`
    timeout          seconds for each call, unless the call has a timeout of its own
    connect_timeout  seconds to find a node and open the session
    grace            seconds for which the cluster keeps the session after the connection was lost.
                     0: the cluster's `grace_ms`. The cluster may limit it
    reconnect        seconds for which the client then looks for another node before it fails
    publish_window, publish_window_bytes
                     most unconfirmed messages, and their most bytes, of `publish_nowait`
    reopens          True: if the session was lost, the next call opens a new one. False: all later
                     calls raise the reason. Set it for a client that publishes or caches. Locks are
                     lost with their session, and a client with consumers fails in any case
    name             a text for operators who look at the cluster's sessions

    Any call may raise `ConnectFailed`, `SessionExpired` or `ClientClosed` (all are `Unavailable`),
    or `DeadlineExceeded` after its timeout. If the broker refuses the call, it raises a `Refused`.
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
    ) -> None:
        """Raise `ConfigError`, naming the setting, if a setting is wrong."""
        super().__init__(
            url,
            ClientCore,
            SessionSettings(timeout, connect_timeout, grace, reconnect, reopens, name),
        )
        check_above_0(publish_window=publish_window, publish_window_bytes=publish_window_bytes)
        self._publish_window = publish_window
        self._publish_window_bytes = publish_window_bytes
        self._pipeline = self.pipeline()
        self._caches: dict[str, CacheSettings] = {}

    # --- events ---------------------------------------------------------------------------

    def fileno(self) -> int:
        """A file descriptor that is readable while `next_event` would return or raise at once."""
        io = self.io_thread()
        return io.part(Consuming).events.fileno(io)

    @property
    def events_waiting(self) -> int:
        """How many events `next_event` can return without waiting."""
        return len(self.io_thread().part(Consuming).events.queue)

    def next_event(self, timeout: float | None) -> Event | None:
        """The next event: a `Delivery` or a `ConsumerCancelled`; None: none came in time.

        timeout: seconds; 0: do not wait; None: no limit. Raise the client's error if the client has
        failed.
        """
        io = self.io_thread()
        return io.part(Consuming).events.next(io, timeout)

    def dispatch(self, timeout: float | None) -> bool:
        """Take one event, and call its consumer's `on_delivery` or `on_cancel`. False: no event
        came.

        timeout: as for `next_event`.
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
        """A new channel of this session."""
        return Channel(self, self.io_thread())

    # --- the cluster ----------------------------------------------------------------------

    def describe(self, info: dict[str, Any], *, timeout: float | None = None) -> None:
        """Set a description of this session, for operators who look at the cluster's sessions.

        It replaces the previous description. The cluster forgets it when the session moves to
        another node, or when its node restarts. Raise `InvalidArgument` if it is larger than a
        message header may be.
        """
        self.call(lambda seq: Describe(seq, info), timeout)

    def describe_nowait(self, info: dict[str, Any]) -> None:
        """Like `describe`, but do not wait for the answer, and report no refusal."""
        io = self.io_thread()
        check_sendable(Describe(0, info))
        io.submit(io.core.request, Call(), lambda seq: Describe(seq, info))

    # --- results --------------------------------------------------------------------------

    @property
    def results(self) -> Results:
        """The result store: values by key, counters and chords."""
        return Results(self)

    # --- tasks ----------------------------------------------------------------------------

    @property
    def tasks(self) -> Tasks:
        """What became of Celery's tasks: their history and numbers, and the workers that went."""
        return Tasks(self._call_about_tasks)

    def _call_about_tasks(self, build: Build, timeout: float | None) -> Any:
        core = self.io_thread(timeout).core
        if core.feature is not None and core.feature < Feature.TASK_RECORDS:
            why = f"node {core.node} runs a version without one; update the nodes"
            raise PreconditionFailed(f"the cluster keeps no history of tasks yet: {why}")
        return self.call(build, timeout)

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
        """A coherent cache of the virtual host. Nothing is sent before its first call.

        capacity_bytes  most bytes of copies in this process; other values stay in the cluster only
        policy          which copy is evicted first: "lru", the least recently used, or "lfu", the
                        least frequently used
        lease           seconds for which this process may read its copies without news of the
                        cluster. If this process dies or is cut off, others that change a key of
                        which it has a copy wait for at most this time
        volatile        True: change values in this process's memory. The client sends the changes
                        every `write_back` seconds, and when another process needs the key. Changes
                        that were not sent are lost if this process dies, or is cut off for longer
                        than its lease; `stats().lost` counts those that the process knows of
        write_back      seconds between two such transfers
        serializer      "msgpack", "json", "bytes" or "pickle": see
                        `broker.client.cache.serializers`. All but "bytes" store whole numbers as
                        numbers, so that `incr` can add to them
        fallback        True: ask the leader for the newest value, and keep no copy, if a read has
                        no answer after half its timeout, or if the cluster accepts no more
                        processes with copies
        timeout         seconds for each call, unless the call has a timeout of its own; None: the
                        client's

        All `Cache` objects of a client with the same name share their copies. So they must have the
        same options, except `fallback` and `timeout`. Otherwise `ConfigError` names the option that
        differs.
        """
        options = checked_options(
            name, capacity_bytes, policy, lease, volatile, write_back, serializer
        )
        known = self._caches.setdefault(name, options)
        for option, value, other in zip(options._fields, options, known, strict=True):
            if value != other:
                name_of = option.removesuffix("_ms")
                text = f"{name_of} is {value!r}, but this client created it before with {other!r}"
                raise ConfigError(f"cache {name!r}: {text}")
        if timeout is not None:
            checked_seconds("timeout", timeout, 0.0)
        return Cache(lambda: self, options, fallback=fallback, timeout=timeout)

    # --- locks ----------------------------------------------------------------------------

    @property
    def locks(self) -> Locks:
        """Shows the locks of the virtual host to operators, and breaks them."""
        return Locks(self.call)

    # --- caches ---------------------------------------------------------------------------

    @property
    def caches(self) -> Caches:
        """Shows the caches of the virtual host to operators, and empties them."""
        return Caches(self.call)
