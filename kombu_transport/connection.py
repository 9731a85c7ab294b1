"""The Kombu connection: one client session and its channels.

    open --close()------------------> closed     (unacknowledged messages are requeued)
    open --session lost-------------> failed     (`drain_events` and other calls raise)
    open --collect(), or a fork-----> discarded  (nothing is sent, because a parent process
                                                  may still be using the session)

Losing the TCP connection does not change the state, because the client fails over to another node
and resumes the session. Kombu sees an error, and reconnects, only when the session has ended.

The client receives events in the background, and its `fileno()` is readable while any are pending.
`drain_events` dispatches exactly one event in the calling thread.
"""

import contextlib
import itertools
import logging
import os
import threading
import time
import weakref
from typing import Any

from broker.client import Client, Delivery, Outcome, Pending
from broker.errors import RaftMQError
from broker.system.at_exit import at_exit
from kombu_transport import outages
from kombu_transport.channel import Channel
from kombu_transport.config.options import Options
from kombu_transport.contrib.tracing import channel_class
from kombu_transport.errors import BrokerUnavailable, PublishFailed, translate_error
from kombu_transport.reconnection import Reconnection
from kombu_transport.runtime.link import DAY_S, is_background_thread_at_exit
from kombu_transport.runtime.log_escaping import escape_own_log_records
from kombu_transport.runtime.shutdown import is_handling_signal, is_shutting_down

logger = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
"""Timeout in seconds for closing a connection, including the wait for confirms."""

IDLE_POLL_S = 0.001
"""Seconds that `drain_events` waits on a connection that has never had a consumer.

This replaces timeouts up to `SHORT_TIMEOUT_S`, because no events can arrive on such a connection.
Celery's gevent and eventlet workers poll their event dispatcher's connection for 0.1 s between
messages to keep heartbeats going, which would limit them to 10 tasks per second.
"""

SHORT_TIMEOUT_S = 0.1

EVENTS_PER_ITERATION = 100
"""Maximum number of events dispatched per event loop iteration, so that other callbacks can run."""

ITERATION_BUDGET_S = 0.001
"""Seconds after which a loop iteration stops dispatching events.

The solo pool runs a task while its event is being dispatched. The worker acknowledges the task, and
checks for shutdown, only in the next iteration.
"""


_NO_LOCK = contextlib.nullcontext()

_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


def _release(event: object) -> None:
    """Return an undispatched message to its queue, without counting the delivery."""
    if isinstance(event, Delivery) and not event.consumer.no_ack:
        with contextlib.suppress(RaftMQError):
            event.consumer.channel.settle((event,), Outcome.RELEASE)


class Connection:
    """A connection to RaftMQ, which Kombu exposes as `kombu.Connection.connection`.

    The transport creates it from an open client.
    """

    def __init__(
        self,
        broker: Client,
        options: Options,
        kombu_connection: Any,
        reconnection: Reconnection | None = None,
    ) -> None:
        escape_own_log_records()
        self.reconnection = reconnection or Reconnection()
        self.broker = broker
        self.options = options
        self.eta_lead_ms = int(options.eta_lead * 1000)  #: precomputed for publishing
        #: The owning `kombu.Connection`. Kombu expects this attribute name.
        self.client: Any = kombu_connection
        self.channels: dict[int, Channel] = {}
        #: Heartbeat interval in seconds. Applications need not send heartbeats, and a nonzero value
        #: would delay the shutdown of a Celery worker that runs in a thread, as in tests.
        self.heartbeat: float = 0
        self.has_consumed = False  #: whether any channel has ever had a consumer
        self._acknowledges = False  #: whether such a consumer needed acknowledgements
        self._channel_ids = itertools.count(1)
        self._pid = os.getpid()
        self._closed = False
        self.is_worker = False
        """Whether this is the connection on which a Celery worker receives its tasks."""
        self.finalizes_tasks = False
        """Whether the worker can store a final state for lost and removed tasks."""
        self.is_stopping = False
        """Whether the application is shutting down, so that undispatched messages are requeued."""
        self.in_cold_shutdown = False
        """Whether the worker cancelled a consumer during a cold shutdown. No more messages may be
        dispatched, because the solo pool would run the task inside the cancel call.
        """
        self._event_exchange: str | None = None  #: set on a worker's event connection
        self._pipeline = broker.pipeline()
        self._last_pending: Pending | None = None
        self._first_publish_lock = threading.Lock()
        self._loop: Any = None
        self._loop_fd = -1
        _connections.add(self)

    # --- state ----------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        """Whether the connection is usable. Always false in a forked child."""
        return not self._closed and self._pid == os.getpid() and self.broker.is_open

    def check(self) -> None:
        """Raise a recoverable connection error if the connection is not usable."""
        if self._closed:
            raise BrokerUnavailable("the connection is closed")
        if self._pid != os.getpid():
            raise BrokerUnavailable(
                "the connection belongs to the parent process; open a new one in this process"
            )
        if not self.broker.is_open:
            raise BrokerUnavailable(f"the broker session has ended: {self.broker.error}")

    # --- Kombu interface ------------------------------------------------------------------

    def channel(self, channel_id: int | None = None) -> Channel:
        """Open and return a new channel."""
        self.check()
        number = next(self._channel_ids) if channel_id is None else channel_id
        try:
            channel = self.channels[number] = channel_class()(self, number)
        except RaftMQError as error:
            raise translate_error(error) from error
        return channel

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for one event on any channel and dispatch it.

        Args:
            timeout: Seconds to wait; 0 polls and None waits indefinitely. If the connection
                has never had a consumer, a timeout up to `SHORT_TIMEOUT_S` is shortened to
                `IDLE_POLL_S`.

        Raises:
            TimeoutError: No event arrived. This is the same class as `socket.timeout`.
            BrokerUnavailable: The session was lost.
        """
        if timeout and timeout <= SHORT_TIMEOUT_S and not self.has_consumed:
            timeout = min(timeout, IDLE_POLL_S)
        if not self._handle_one(timeout):
            raise TimeoutError("no event")

    @property
    def _has_stopped_dispatching(self) -> bool:
        # Celery may drain events once more while it closes its loop, too late to acknowledge them.
        return self.is_stopping or (
            (self.is_worker or self._loop is not None) and is_shutting_down()
        )

    def _handle_one(self, timeout: float | None) -> bool:
        if self._closed:
            self.check()
        if self._has_stopped_dispatching or self.in_cold_shutdown:
            if timeout != 0:
                time.sleep(IDLE_POLL_S)  # a caller that drains in a loop must not spin
            return False
        try:
            event = self.broker.next_event(timeout)
        except RaftMQError as error:
            if is_background_thread_at_exit():
                # The process is exiting, so suppress the error to avoid a reconnect.
                time.sleep(DAY_S if timeout is None else timeout)
                return False
            raise translate_error(error) from error
        if event is None:
            return False
        consumer = event.consumer
        if type(event) is Delivery:
            if self.is_worker and is_shutting_down():  # the signal came during the wait
                _release(event)
            elif consumer.on_delivery is not None:
                consumer.on_delivery(event)
        elif consumer.on_cancel is not None:
            consumer.on_cancel(consumer)
        return True

    def on_consumer_cancelled(self) -> None:
        """Dispatch the events that have arrived, or release them if the worker is stopping."""
        if is_handling_signal():
            # Only the worker's own connection stops dispatching. A task in another thread may be
            # using this one.
            self.in_cold_shutdown = self.is_worker
            return
        for _ in range(self.broker.events_waiting):
            if self._has_stopped_dispatching:
                # Closing would count a delivery, and only after the worker's longest task.
                with contextlib.suppress(RaftMQError):
                    _release(self.broker.next_event(0))
            elif not self._handle_one(0):
                break

    def clear_declaration_cache(self) -> None:
        """Clear Kombu's declaration cache, so that it redeclares before the next publish."""
        if self.client is not None:
            self.client.declared_entities.clear()

    # --- asynchronous publishing ----------------------------------------------------------

    def _awaits_confirm(self, exchange: str, routing_key: str) -> bool:
        """A worker's task events do not, because its main loop would start no task meanwhile."""
        is_task_event = exchange == self._event_exchange and routing_key.startswith("task.")
        return self.options.confirm_publish and not is_task_event

    def publish_async(
        self,
        payload: bytes,
        exchange: str,
        routing_key: str,
        priority: int,
        options: dict[str, Any] | None,
        *,
        mandatory: bool = False,
    ) -> None:
        """Publish without waiting for the confirm. Blocks only if the publish window is full.

        If an earlier message has failed, this message is not sent. Instead, the call waits for all
        outstanding confirms and raises `PublishFailed`. A mandatory message fails if it is
        unroutable.
        """
        last = self._last_pending
        if last is not None:
            assert last.group is not None
            if last.group.error is not None:
                self.flush()
        # The first message starts the pipeline, so only one thread may send it.
        with self._first_publish_lock if last is None else _NO_LOCK:
            self._last_pending = self._pipeline.publish(
                payload,
                exchange,
                routing_key,
                mandatory=mandatory,
                priority=priority,
                options=options,
            )

    def flush(self, timeout: float | None = None) -> None:
        """Wait for all outstanding publisher confirms.

        `timeout` is in seconds and defaults to `request_timeout`. Raises `PublishFailed`, a
        recoverable connection error, if a message was not confirmed.
        """
        if self._last_pending is None:
            return
        try:
            self._pipeline.flush(timeout)
        except RaftMQError as error:
            self.clear_declaration_cache()  # the queue may have been deleted
            text = f"an asynchronously published message was not confirmed: {error}"
            # Kombu retries the publish that raises this error, but not the one that failed.
            logger.error("%s", text)
            raise PublishFailed(text) from error

    @property
    def unconfirmed(self) -> int:
        """Number of asynchronously published messages that are not yet confirmed."""
        last = self._last_pending
        return 0 if last is None or last.group is None else last.group.unconfirmed

    # --- event loop -----------------------------------------------------------------------

    def register(self, loop: Any) -> None:
        """Register with an event loop (Kombu's hub), which then dispatches the events."""
        self.check()
        self.unregister()
        self._loop, self._loop_fd = loop, self.broker.fileno()
        # Pending events make the descriptor readable immediately. Dispatching them with `call_soon`
        # would delay their acks until something else woke the hub.
        loop.add_reader(self._loop_fd, self._on_readable)

    def unregister(self) -> None:
        """Remove the connection from the event loop. Idempotent."""
        loop, self._loop = self._loop, None
        # A forked child shares the epoll object with its parent, so removing the descriptor in the
        # child would cut off the parent's events.
        if loop is not None and self._pid == os.getpid() and self._loop_fd in loop.readers:
            loop.remove_reader(self._loop_fd)

    def _on_readable(self) -> None:
        # The descriptor stays readable, so the next iteration dispatches any remaining events.
        end = time.monotonic() + ITERATION_BUDGET_S
        for _ in range(EVENTS_PER_ITERATION):
            if not self._handle_one(0) or time.monotonic() >= end:
                break

    # --- closing --------------------------------------------------------------------------

    def close(self) -> None:
        """Close the session, taking at most `CLOSE_TIMEOUT_S` seconds. Idempotent.

        Raises a recoverable connection error if an asynchronous publish was not confirmed.
        """
        if self._closed:
            return
        # Kombu's pool closes a connection after a failed publish, which must not take any longer.
        is_idle = not (self._acknowledges or self._last_pending)
        if self._pid != os.getpid() or (is_idle and outages.find(self.broker, "")):
            self.collect()
            return
        deadline = time.monotonic() + CLOSE_TIMEOUT_S
        try:
            if self.broker.is_open:
                self.flush(CLOSE_TIMEOUT_S)
        finally:
            self._mark_closed()
            self.broker.close(max(0.1, deadline - time.monotonic()))

    def collect(self) -> None:
        """Discard the connection without notifying the broker. Idempotent."""
        if self._closed:
            return
        if self._pid == os.getpid() and self.unconfirmed:
            logger.error(
                "%d messages may be lost: they were published asynchronously, and the "
                "connection was dropped before the broker confirmed them",
                self.unconfirmed,
            )
        self._mark_closed()
        self.broker.collect()

    def _mark_closed(self) -> None:
        self._closed = True
        self.unregister()
        for channel in list(self.channels.values()):
            channel.mark_closed()
        self.channels.clear()


def _at_exit() -> None:
    """Wait for outstanding confirms, because a process may exit right after publishing."""
    for connection in list(_connections):
        if connection.unconfirmed and connection.connected:
            with contextlib.suppress(PublishFailed):  # already logged
                connection.flush(CLOSE_TIMEOUT_S)


# Exit functions run in reverse order, so this one runs before the client closes its sessions.
at_exit(_at_exit)
