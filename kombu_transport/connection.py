"""A connection for Kombu: one client session and its channels.

    open --close()------------------> closed     (the broker requeues unsettled messages at once)
    open --session lost-------------> failed     (`drain_events` and the rest raise)
    open --collect(), or a fork-----> forgotten  (nothing is sent, because the session may belong
                                                  to the parent process, which still uses it)

A lost network connection alone changes nothing: the client finds another node and resumes the
session. Kombu gets an error and connects again only if the session has ended.

Events: the client receives in the background. Its `fileno()` is readable while an event waits.
`drain_events` handles exactly one event, in the calling thread.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import time
import weakref
from typing import Any

from broker.client import Client, Delivery, Pending
from broker.errors import RaftMQError
from broker.system.at_exit import at_exit
from kombu_transport.channel import Channel
from kombu_transport.contrib.tracing import channel_class
from kombu_transport.errors import BrokerUnavailable, PublishFailed, translated
from kombu_transport.options import Options
from kombu_transport.results.link import DAY_S, ends_with_program
from kombu_transport.worker.shutdown import is_handling_signal, is_told

logger = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
"""Longest time for closing a connection, including the wait for confirms."""

NOTHING_TO_COME_S = 0.001
"""A connection that never had a consumer waits this long for events, instead of `MOMENT_S` or less,
because none can come.

Celery's green workers wait 0.1 s for events of their event dispatcher between any two messages, to
keep heartbeats going. They would run only 10 tasks a second.
"""

MOMENT_S = 0.1

EVENTS_PER_TURN = 100
"""Most events that are handled in one turn of an event loop, before its other callbacks run."""

TURN_S = 0.001
"""After this time a turn handles no further event. A worker with the solo pool runs a task while it
handles the event, and acknowledges it in the next turn. It also looks there whether to stop."""


_NO_LOCK = contextlib.nullcontext()

_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


class Connection:
    """The object in `kombu.Connection.connection`. The transport creates it with an open client."""

    def __init__(self, broker: Client, options: Options, kombu_connection: Any) -> None:
        self.broker = broker
        self.options = options
        self.eta_lead_ms = int(
            options.eta_lead * 1000
        )  #: computed once, because every publish needs it
        #: The `kombu.Connection` that owns this one; Kombu looks for it here.
        self.client: Any = kombu_connection
        self.channels: dict[int, Channel] = {}
        #: Seconds between heartbeats that a program must send. It is 0, because none are needed.
        #: With heartbeats, a Celery worker that runs in a thread, as in tests, would stop late.
        self.heartbeat: float = 0
        self.has_consumed = False  #: whether any channel has or had a consumer
        self._channel_ids = itertools.count(1)
        self._pid = os.getpid()
        self._closed = False
        self.is_worker = False
        """Whether this connection belongs to a Celery worker, which runs the tasks that arrive."""
        self.finalizes_tasks = False
        """Whether that worker recognizes the messages of tasks that must not run."""
        self.is_stopping = False
        """Whether the program is stopping. Messages that it has not handled return to their
        queues."""
        self.ends_at_once = False
        """Whether the worker has to stop at once and has cancelled a consumer. It must not handle
        any more messages then, because a solo worker would run the task within that call."""
        self._ahead = broker.pipeline()
        self._last_ahead: Pending | None = None
        self._beginning = threading.Lock()
        self._loop: Any = None
        self._loop_fd = -1
        _connections.add(self)

    # --- state ----------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        """Whether operations can succeed. This is false in a forked child."""
        return not self._closed and self._pid == os.getpid() and self.broker.is_open

    def check(self) -> None:
        """Raise a recoverable connection error unless `connected`."""
        if self._closed:
            raise BrokerUnavailable("the connection is closed")
        if self._pid != os.getpid():
            raise BrokerUnavailable(
                "the connection belongs to the parent process; open a new one in this process"
            )
        if not self.broker.is_open:
            raise BrokerUnavailable(f"the broker session has ended: {self.broker.error}")

    # --- what Kombu does with it ----------------------------------------------------------

    def channel(self, channel_id: int | None = None) -> Channel:
        """Open a channel."""
        self.check()
        number = next(self._channel_ids) if channel_id is None else channel_id
        try:
            channel = self.channels[number] = channel_class()(self, number)
        except RaftMQError as error:
            raise translated(error) from error
        return channel

    def drain_events(self, timeout: float | None = None) -> None:
        """Handle exactly one event of any channel.

        timeout: seconds; 0 does not wait, None has no limit. (A connection that never had a
        consumer waits for `NOTHING_TO_COME_S` instead of `MOMENT_S` or less.) Raise TimeoutError,
        which is `socket.timeout`, when there was no event, a recoverable connection error when
        the session is lost.
        """
        if timeout and timeout <= MOMENT_S and not self.has_consumed:
            timeout = min(timeout, NOTHING_TO_COME_S)
        if not self._handle_one(timeout):
            raise TimeoutError("no event")

    def _handle_one(self, timeout: float | None) -> bool:
        if self._closed:
            self.check()
        if self.ends_at_once:
            return False
        try:
            event = self.broker.next_event(timeout)
        except RaftMQError as error:
            if ends_with_program():
                # The program is stopping, so do not report the error and do not connect again.
                time.sleep(DAY_S if timeout is None else timeout)
                return False
            raise translated(error) from error
        if event is None:
            return False
        consumer = event.consumer
        if type(event) is Delivery:
            if consumer.on_delivery is not None:
                consumer.on_delivery(event)
        elif consumer.on_cancel is not None:
            consumer.on_cancel(consumer)
        return True

    def on_consumer_cancelled(self) -> None:
        """Handle the events that have arrived, without waiting for more, unless `is_stopping`."""
        if is_handling_signal():
            self.ends_at_once = self.is_worker  # not that of a task, in another thread
            return
        if self.is_stopping:
            return
        for _ in range(self.broker.events_waiting):
            if not self._handle_one(0):
                break

    def forget_declared(self) -> None:
        """Make Kombu declare its queues and exchanges again, before it publishes through this
        connection."""
        if self.client is not None:
            self.client.declared_entities.clear()

    # --- publishing ahead of the confirms -------------------------------------------------

    def publish_ahead(
        self,
        payload: bytes,
        exchange: str,
        routing_key: str,
        priority: int,
        options: dict[str, Any] | None,
        *,
        mandatory: bool = False,
    ) -> None:
        """Publish without waiting for the confirm. Wait only if the window is full.

        If an earlier message has failed, this one is not sent. Instead wait for all unconfirmed
        messages and raise `PublishFailed`. A mandatory message fails if no queue takes it.
        """
        last = self._last_ahead
        if last is not None:
            assert last.group is not None
            if last.group.error is not None:
                self.flush()
        # The first message starts the pipeline, so two threads must not send it at the same time.
        with self._beginning if last is None else _NO_LOCK:
            self._last_ahead = self._ahead.publish(
                payload,
                exchange,
                routing_key,
                mandatory=mandatory,
                priority=priority,
                options=options,
            )

    def flush(self, timeout: float | None = None) -> None:
        """Wait for the confirms of all messages that were published without waiting.

        timeout: seconds, `request_timeout` by default. Raise `PublishFailed`, a recoverable
        connection error, if a message was not confirmed.
        """
        if self._last_ahead is None:
            return
        try:
            self._ahead.flush(timeout)
        except RaftMQError as error:
            self.forget_declared()  # the queue may have been deleted
            text = f"a message published without waiting was not confirmed: {error}"
            # Kombu repeats the publish that meets this error, but not the one that caused it.
            logger.error("%s", text)
            raise PublishFailed(text) from error

    @property
    def unconfirmed(self) -> int:
        """How many messages were published without waiting and are not confirmed yet."""
        last = self._last_ahead
        return 0 if last is None or last.group is None else last.group.under_way

    # --- event loop -----------------------------------------------------------------------

    def register(self, loop: Any) -> None:
        """Let an event loop (Kombu's hub) handle the events."""
        self.check()
        self.unregister()
        self._loop, self._loop_fd = loop, self.broker.fileno()
        # If events are here already, the descriptor is readable at once. Do not handle them in
        # `call_soon`: the hub would delay their acks until something else wakes it.
        loop.add_reader(self._loop_fd, self._on_readable)

    def unregister(self) -> None:
        """Remove the connection from the event loop. Later calls do nothing."""
        loop, self._loop = self._loop, None
        # A forked child shares the epoll object with its parent. Removing the descriptor there
        # would stop the events of the parent.
        if loop is not None and self._pid == os.getpid() and self._loop_fd in loop.readers:
            loop.remove_reader(self._loop_fd)

    def _on_readable(self) -> None:
        if is_told():  # a worker's first turn may have run a task before, and got the signal in it
            return
        # The descriptor stays readable while events wait, so the next turn handles the rest.
        end = time.monotonic() + TURN_S
        for _ in range(EVENTS_PER_TURN):
            if not self._handle_one(0) or time.monotonic() >= end:
                break

    # --- end ------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the session, within `CLOSE_TIMEOUT_S` seconds. Later calls do nothing.

        Raise a recoverable connection error if a message published without waiting was not
        confirmed.
        """
        if self._closed:
            return
        if self._pid != os.getpid():
            self.collect()
            return
        deadline = time.monotonic() + CLOSE_TIMEOUT_S
        try:
            if self.broker.is_open:
                self.flush(CLOSE_TIMEOUT_S)
        finally:
            self._forget()
            self.broker.close(max(0.1, deadline - time.monotonic()))

    def collect(self) -> None:
        """Drop the connection without telling the broker. Later calls do nothing."""
        if self._closed:
            return
        if self._pid == os.getpid() and self.unconfirmed:
            logger.error(
                "%d messages may be lost: they were published without waiting, and the "
                "connection was dropped before the broker confirmed them",
                self.unconfirmed,
            )
        self._forget()
        self.broker.collect()

    def _forget(self) -> None:
        self._closed = True
        self.unregister()
        for channel in list(self.channels.values()):
            channel.forget()
        self.channels.clear()


def _at_exit() -> None:
    """Wait for unconfirmed messages, because a program may end right after its last publish."""
    for connection in list(_connections):
        if connection.unconfirmed and connection.connected:
            with contextlib.suppress(PublishFailed):  # the error is already logged
                connection.flush(CLOSE_TIMEOUT_S)


# Registered after the client's exit function, because the last one registered runs first.
at_exit(_at_exit)
