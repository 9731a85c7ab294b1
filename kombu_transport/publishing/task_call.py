"""The state of one `delay()` across Kombu's retries: its deadline and its earlier attempts.

While the session lives, the call waits for its original publish, which the client resends and the
broker applies once. If the session ends, Kombu retries on a new one, and the publish names its
earlier attempts (see `broker.wire.resends`). If the deadline passes, the call raises an error that
Kombu does not retry.
"""

import sys
import time
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple

from broker.client import Client, Pending
from broker.client.session.waiting import TIME_LEFT
from broker.errors import ConnectFailed, DeadlineExceeded, Refused, Unavailable
from broker.protocol import Content
from broker.wire.resends import ATTEMPTS_MAX, RESEND
from kombu_transport import outages
from kombu_transport.config.options import Options, parse
from kombu_transport.errors import BrokerUnavailable, MaybeQueued, NotQueued
from kombu_transport.publishing.deadlines import (
    CALL_OPTIONS,
    Deadline,
    call_deadline,
    follow_up_deadline,
)
from kombu_transport.publishing.retries import IS_FOLLOW_UP
from kombu_transport.publishing.sending import IS_BEAT, SENDING
from kombu_transport.publishing.steps import STEP_WINDOW_MS
from kombu_transport.reconnection import POLL_S, Reconnection, wait_until_stopping
from kombu_transport.runtime.task_threads import acts_for_task

FIRST_WAIT_S: Final = 0.05
"""Time for which a call waits before it works out its deadline, which most calls never need."""


class Encoded(NamedTuple):
    """A message that was encoded for an earlier publish; see `held_messages`."""

    priority: int
    options: dict[str, Any] | None
    payload: bytes
    is_step: bool  #: see `TaskCall.is_step`


class SentMessage(NamedTuple):
    """A published message, kept with its exchange and routing key for republishing."""

    message: Content | Encoded | str | bytes
    exchange: str
    routing_key: str


class TaskCall:
    """One call that sends a task, or that prepares a group or chord."""

    queue: Any = None  #: the `kombu.Queue` that Celery declares for the task
    target = ""  #: the queue name or result key that identifies the call's shard
    transport: Options | None = None
    step: tuple[str, int] | None = None  #: see `Sending`
    held: Any = None  #: the `HeldMessages` of the task's group, until that is published
    _client: Client
    _reconnection: Reconnection | None = None
    _sent = 0  #: messages that the broker may have stored

    def __init__(self, app: Any, options: Mapping[str, Any]) -> None:
        self._app, self._options = app, options
        self.began = time.monotonic()
        self._is_follow_up = IS_FOLLOW_UP.get()
        state = sys.modules["celery._state"]  # not imported here, because Celery is optional
        # The finalizer's task does not count as a worker task.
        task = state.get_current_task() if self._is_follow_up else state.get_current_worker_task()
        self._request = None if task is None or task.request.is_eager else task.request
        self._attempts: dict[object, list[tuple[int, int]]] = {}

    def drop_options(self) -> None:
        """Free the options that do not affect the deadline, while a whole group is in memory."""
        self._options = {name: self._options[name] for name in self._options.keys() & CALL_OPTIONS}

    # --- waiting --------------------------------------------------------------------------

    @cached_property
    def _deadline(self) -> Deadline:
        transport = self.transport or parse(self._app.conf.broker_transport_options)
        if self._is_follow_up:
            return follow_up_deadline(self._app, transport)
        is_background = self._request is not None or IS_BEAT.get() or acts_for_task()
        return call_deadline(self._app, self._options, transport, is_background=is_background)

    def _seconds_left(self) -> float:
        began = self.began
        if self._deadline.fails_fast and (outage := outages.find(self._client, self.target)):
            began = min(began, outage.since)
        return began + self._deadline.seconds - time.monotonic()

    def _next_wait_s(self) -> float:
        now = time.monotonic()
        if now - self.began < FIRST_WAIT_S and not outages.known:
            return FIRST_WAIT_S
        if self._reconnection is not None:
            self._reconnection.needed_at = now
        if self._deadline.only_if_stopping:
            return wait_until_stopping(self.began, self._deadline.seconds)
        return min(POLL_S, self._seconds_left())

    def use(self, connection: Any) -> None:
        """Select the transport's connection for the following requests."""
        self._client, self.transport = connection.broker, connection.options
        self._reconnection = connection.reconnection
        if outages.known and self._next_wait_s() <= 0:
            raise self._give_up()

    def connect(self, client: Client, timeout: float) -> None:
        """Open and select a client, with attempts of up to `timeout` seconds."""
        self._client, failure = client, None
        while self._next_wait_s() > 0:
            left_s = timeout if self._deadline.only_if_stopping else self._seconds_left()
            try:
                client.open(min(timeout, max(FIRST_WAIT_S, left_s)))
                return
            except ConnectFailed as error:
                if client.session:
                    raise
                if not self._deadline.reconnects:
                    outages.report(client, "", self.began, str(error))
                    raise
                failure = failure or error  # the last attempt is too short to show the cause
        raise self._give_up(failure)

    def run[T](self, request: Callable[..., T], /, *args: Any, **options: Any) -> T:
        """Make a request of the selected client, with the call's deadline as its timeout."""
        token = TIME_LEFT.set(self._next_wait_s)
        try:
            return request(*args, **options)
        except DeadlineExceeded:
            raise self._give_up() from None
        finally:
            TIME_LEFT.reset(token)

    def _give_up(self, cause: Exception | None = None) -> Exception:
        client = self._client
        if outage := outages.find(client, self.target):
            reason = outage.reason
        else:
            reason = outages.reason_for(client, cause)
            if self._deadline.fails_fast:
                outages.report(client, self.target, self.began, reason)
        seconds = time.monotonic() - (outage.since if outage else self.began)
        return self._error(f"the broker has been unavailable for {seconds:.1f} s: {reason}")

    def _error(self, why: object) -> Exception:
        if self._sent:
            return MaybeQueued(f"the task may have been queued: {why}")
        return NotQueued(f"the task was not queued: {why}")

    def explain(self, error: Exception) -> None:
        """If Kombu has given up on a connection error, raise one that states the outcome."""
        cause = error.__cause__
        if isinstance(cause, BrokerUnavailable) and not isinstance(error, NotQueued | MaybeQueued):
            raise self._error(error) from cause

    # --- publishing -----------------------------------------------------------------------

    def send(
        self,
        sent: SentMessage,
        priority: int,
        options: dict[str, Any] | None,
        payload: bytes,
        *,
        mandatory: bool,
    ) -> Pending:
        """Start to publish a message on the selected connection. Pass the result to `confirm`."""
        if not (io := self._client.io_thread()).core.in_service:
            self.run(io.wait_until_sent)  # an unsent message is certainly not queued
        if self._attempts or self.step:
            options = self._with_resend(sent, options)
        while True:
            try:
                pending = self._client.publish_nowait(
                    payload,
                    sent.exchange,
                    sent.routing_key,
                    mandatory=mandatory,
                    priority=priority,
                    options=options,
                    timeout=POLL_S,
                )
            except DeadlineExceeded:  # the publish window is full
                if self._next_wait_s() <= 0:
                    raise self._give_up() from None
            else:
                self._sent += 1
                return pending

    def confirm(self, sent: SentMessage, pending: Pending) -> None:
        """Wait for a message's confirm. After `Unavailable`, it is safe to `send` it again."""
        try:
            self.run(pending.wait)
        except Refused:
            self._sent -= 1
            self.began = time.monotonic()  # the broker responds, and a retry may wait for space
            raise
        except Unavailable:
            if pending.seq:
                self._attempts.setdefault(_identity(sent), []).append(pending._attempt)
            raise
        except BaseException:
            pending.withdraw()
            raise

    def is_step(self, sent: SentMessage) -> bool:
        """Return whether the step ID is for this message. A signal handler can publish too."""
        if not (self.step and isinstance(sent.message, Content)):
            return isinstance(sent.message, Encoded) and sent.message.is_step
        return str(sent.message.headers.get("id")) == self.step[0]

    def _with_resend(
        self, sent: SentMessage, options: dict[str, Any] | None
    ) -> dict[str, Any] | None:
        attempts = self._attempts.get(_identity(sent), []) if self._attempts else []
        step = None
        if self.step and options and "key" in options and self.is_step(sent):
            step = self.step[1], STEP_WINDOW_MS
        if not (attempts or step):
            return options
        return {**(options or {}), RESEND: [attempts[-ATTEMPTS_MAX:], *(step or ())]}


def _identity(sent: SentMessage) -> object:
    """Distinguish the task from any event that the same call publishes."""
    message = sent.message
    body = message.payload if isinstance(message, Encoded) else getattr(message, "body", message)
    return sent.exchange, sent.routing_key, body


def current_call() -> TaskCall | None:
    """Return the call that is sending a task in this context, if any."""
    if (sending := SENDING.get()) is None:
        return None
    if sending.call is None:
        sending.call = TaskCall(sending.app, sending.options)
        sending.call.step, sending.call.held = sending.step, sending.held
    call: TaskCall = sending.call
    return call
