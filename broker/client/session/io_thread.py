"""A session's I/O thread, which has exclusive use of its sockets and its `SessionCore`.

In each loop iteration, the thread runs the commands that callers have submitted, connects to a node
or receives from it, sends pending operations and wakes the callers that have new events. It then
sleeps until the node, a caller or a timer wakes it.

Callers share no lock with the I/O thread. A caller appends a command to a deque and wakes the
thread if it is asleep. Calls are therefore safe from any thread, from a signal handler, or from a
finalizer that runs in the middle of another call, and an interrupted caller leaves no partial
state. Commands submitted during one loop iteration are batched into one frame.

An unexpected exception in the I/O thread is logged, and fails the client and all pending calls.

A forked child has no I/O thread, so every call on an inherited `IoThread` raises `ClientClosed`.
The child keeps references to the inherited objects so that no finalizer closes the parent's
sockets.
"""

import copy
import os
import random
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import zmq

from broker.client.session.calls import Call, NoSignal, PublishGroup
from broker.client.session.core import SessionCore, why_too_old
from broker.client.session.dialer import Dialer
from broker.client.session.former_link import FormerLink
from broker.client.session.lease_clock import lease_clock
from broker.client.session.link import GOODBYE_LINGER_MS, READY, SIGNALED, Link, LinkFactory
from broker.client.session.login import PASSWORD_KEY, LoginData
from broker.client.session.proven_logins import ProvenLogin
from broker.client.session.redial import Redial
from broker.client.session.thread_gate import GateTicket, ThreadGate
from broker.client.session.waiting import TIME_LEFT, Platform, Waiter
from broker.client.session.wake_signal import WakeSignal
from broker.errors import (
    ClientClosed,
    Code,
    ConfigError,
    ConnectFailed,
    ConnectStage,
    DeadlineExceeded,
    NotAllowed,
    RaftMQError,
    Unavailable,
)
from broker.protocol import AnyAnswer, ProtocolError, Welcome, decode_answers, encode_operations
from broker.system.background import report_failure, reporting_failure
from broker.system.host_names import RESOLVER, Resolver
from broker.system.native_threads import after_fork

_JITTER = random.SystemRandom()
"""Not the global generator, which the application may have seeded alike in all its processes."""

CONNECT_MS = 500
"""Time allowed for connecting to a node before the next node is tried.

`Dialer.timeout_factor` extends it after all nodes have failed.
"""
WELCOME_MS = 2_000
"""Time allowed for a node to open or resume the session."""
REFUSED_MS = 1_000
"""The initial connect fails early if every node refuses connections for this long."""
SILENCE_MS = 3_500
"""A link that is silent for this long (3.5 heartbeat intervals) is considered lost."""
MOVE_AGAIN_MS = 10_000
"""Minimum interval between moves of the session to the node that leads most of its shards.

Moving more often would not pay off, because leadership may change again.
"""
UNREACHABLE_MS = 60_000
"""Time for which the session stays on its node after failing to reach a better one."""
NEARER_POLL_MS = 20
"""Interval for polling connections that are being established in the background.

These lead to the node that the session is moving to, or to a node that was skipped for being slow.
"""
NOT_SERVING_MS = 2_000
"""The client fails over to another node if its node reports being unavailable for this long."""
SLEEP_MS = 1_200
"""Maximum time for which the I/O thread sleeps.

It is slightly longer than the heartbeat interval, so an idle client wakes only once per heartbeat.
"""
EXTENSION_MS = 6_000
"""Time that remains for reconnecting after `keeps_reconnecting` last returned True."""

FRAMES_PER_ITERATION = 64
THREAD_NAME = "raftmq-client"

type Command = tuple[Callable[..., None], tuple[Any, ...]]

_inherited: list[object] = []  # objects inherited across a fork; never used or freed
_threads: weakref.WeakSet[IoThread] = weakref.WeakSet()
_context: zmq.Context[zmq.Socket[bytes]] | None = None
_line = ThreadGate()


class IoThread:
    """Runs a session in a dedicated thread and executes the commands that callers submit.

    An instance cannot be reused after it fails or is closed.
    """

    def __init__(
        self,
        core: SessionCore,
        nodes: Iterable[str],
        *,
        connect_ms: int,
        reconnect_ms: int,
        names: Resolver = RESOLVER,
        new_link: LinkFactory = Link,
        login: Callable[[], LoginData] | None = None,
        keeps_reconnecting: Callable[[float], bool] | None = None,
        proven_login: Callable[[], ProvenLogin | None] = lambda: None,
    ) -> None:
        """Start the thread, which immediately begins to connect.

        Args:
            core: The session's state machine.
            nodes: host:port of each known node.
            connect_ms: Time allowed for finding an available node initially.
            reconnect_ms: Time allowed for finding one after the link is lost.
            names: The host name resolver.
            new_link: Factory that starts a connection to a node.
            login: Returns the user and credentials for each login. None uses those of `core`.
            keeps_reconnecting: See `Client`.
            proven_login: Returns the login's record if a rejection of it is to be retried.
        """
        core.retries_login = lambda: proven_login() is not None
        self._proven_login = proven_login
        self.core = core
        self.part = core.part
        self.error: RaftMQError | None = None
        self.commands: deque[Command] = deque()
        self.opened = Call()
        self.ended = Call()
        self.pid = os.getpid()
        self.resumed = 0  #: number of reconnects
        self.platform = Platform()
        self.asked: deque[Call] = deque()  #: `*_nowait` calls, some possibly completed
        self._send_waiters: list[Call] = []  #: resolved once all earlier operations are sent
        self._reconnect_ms = reconnect_ms
        self._keeps_reconnecting = keeps_reconnecting
        self._lost_ms = 0  #: when the session last lost its link
        self._former = FormerLink()
        self._redial = Redial(CONNECT_MS, _JITTER.random)
        self._place = GateTicket(_line)
        self._asleep = False
        self._woken = False
        self._wake_flags = READY  #: why the last sleep ended; see `Link.wait`
        self._timer_ms = 0  #: when the last sleep would have timed out
        self._abandoned = False
        self._wake = WakeSignal()
        self._space_waiters: deque[tuple[PublishGroup, int, int, Waiter]] = deque()
        self._closing: int | None = None  #: deadline for a clean shutdown
        self._dialer = Dialer.from_url(nodes)
        self._names = names
        self._new_link = new_link
        self._login = login
        self._link: Link | None = None
        #: links to nodes that were skipped for being slow, but may still respond
        self._skipped_links: list[Link] = []
        #: link to the node that the session will move to, while connecting
        self._nearer: Link | None = None
        self._nearer_ends = 0
        self._move_at = 0  #: earliest time at which the session may move to another node
        self._moving = False  #: the session is moving to the nearer node
        self._hello_sent = False
        self._hello_sent_at = 0
        self._attempt_ends = 0
        self._halfway = 0  #: midpoint between this attempt's start and the overall deadline
        self._dial_at = 0
        self._last_received_ms = 0
        self._unavailable_since = 0  #: when the node first reported being unavailable, or 0
        self._last_failure = "no node was tried"
        self._last_stage: ConnectStage = "dial"
        self._refused_only = True
        self._other_ca: dict[str, str] = {}  #: the error for each node that `ca_data` does not fit
        now = _now_ms()
        self._first_tried = now
        self._give_up_at = now + connect_ms
        self._idle = zmq.Poller()
        self._idle.register(self._wake.fd, zmq.POLLIN)
        self._zmq = _shared_context()
        _threads.add(self)
        self.platform.start(self._run, THREAD_NAME)

    # --- thread-safe interface for callers ------------------------------------------------

    def submit(self, act: Callable[..., None], *args: Any) -> None:
        """Schedule `act(*args)` on the I/O thread.

        If the first argument is a `Call`, it is completed even if the thread has exited.
        """
        self.commands.append((act, args))
        if self._asleep:
            self._asleep = False
            self._wake.set()
        if self.error is not None and args and isinstance(args[0], Call):
            args[0].fail(self.error)

    def submit_later(self, act: Callable[..., None], *args: Any) -> None:
        """Schedule `act(*args)` without waking the I/O thread. It runs within `SLEEP_MS`."""
        self.commands.append((act, args))

    def wake_up(self) -> None:
        """Make the I/O thread run another iteration immediately, even if one is in progress."""
        self._woken = True
        if self._asleep:
            self._asleep = False
            self._wake.set()

    def wait(self, call: Call, timeout: float | None) -> Any:
        """Return the call's result or raise its error. Raise `DeadlineExceeded` on timeout."""
        if not call.done:
            waiter = self.platform.waiter()
            call.waiters.append(waiter)
            time_left = TIME_LEFT.get()
            if time_left is not None and call is not self.opened and call is not self.ended:
                while not call.is_done():
                    if (seconds := time_left()) <= 0:
                        raise timeout_error(None, self.unavailable_reason)
                    waiter.wait(seconds)
            elif not (call.is_done() or waiter.wait(timeout) or call.is_done()):
                raise timeout_error(timeout, self.unavailable_reason)
        if call.error is not None:
            raise_copy(call.error)
        return call.value

    def wait_until_sent(self) -> None:
        """Block until all previously submitted operations have been sent to a node.

        This also waits through a reconnect, and raises the client's error if that fails.
        """
        call = Call()
        self.submit(self._send_waiters.append, call)
        self.wait(call, None)

    @property
    def node_address(self) -> str:
        """The host:port of the current link's node, or "" if there is no link."""
        link = self._link
        return "" if link is None else link.node

    @property
    def disconnected_s(self) -> float:
        """Seconds since the open session lost its link, or 0 while it has one."""
        return 0.0 if self.core.in_service else (_now_ms() - self._lost_ms) / 1000

    @property
    def unavailable_reason(self) -> str:
        """The reason that the cluster is not responding to calls, or "" if none is known."""
        return self.core.why or ("" if self.core.in_service else self._last_failure)

    def check(self) -> None:
        """Raise the error that ended the session, if there is one."""
        if self.error is not None:
            raise_copy(self.error)

    def wait_for_space(self, group: PublishGroup, size: int, timeout: float) -> None:
        """Block until the group's publish window has capacity for `size` more bytes.

        Raise `DeadlineExceeded` after `timeout` seconds.
        """
        ends = time.monotonic() + timeout
        low_bytes = max(0, min(group.window_bytes // 2, group.window_bytes - size))
        while self._is_full(group, size):
            waiter = self.platform.waiter()
            self._space_waiters.append((group, group.window // 2, low_bytes, waiter))
            self.wake_up()
            self.check()
            if not waiter.wait(ends - time.monotonic()):
                raise DeadlineExceeded(
                    f"{group.unconfirmed} messages ({group.unconfirmed_bytes} bytes) were still "
                    f"unconfirmed after {timeout:g} s, so this message was not sent"
                )
            self.check()

    def _is_full(self, group: PublishGroup, size: int) -> bool:
        """Return whether a publish of `size` bytes would exceed the group's window.

        Each queued command counts as one zero-length publish, so the publishes submitted between
        two iterations may overshoot the byte limit.
        """
        return (
            group.unconfirmed + len(self.commands) >= group.window
            or 0 < group.unconfirmed_bytes > group.window_bytes - size
        )

    def close(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for pending operations, then close the session."""
        self.submit(self._close, _now_ms() + int(timeout * 1000))
        with suppress(DeadlineExceeded):
            self.wait(self.ended, timeout + 0.5)
        self.abandon(ClientClosed("the client is closed"))

    def abandon(self, error: RaftMQError) -> None:
        """Stop the thread without waiting for responses or sending `Goodbye` to the node."""
        if self.error is None:
            self.error = error
        self._abandoned = True
        if self.pid == os.getpid():
            self.wake_up()

    def after_fork(self) -> None:
        """Fail all calls in a forked child, leaving the parent's connections intact."""
        self.error = ClientClosed("this client belongs to the parent process")
        links = (
            self._link,
            self._nearer,
            self._former.link,
            self._redial.link,
            *self._skipped_links,
        )
        for link in filter(None, links):
            link.after_fork()
        _inherited.append((links, self._zmq, self._wake, self._idle))
        calls = [args[0] for _, args in self.commands if args and isinstance(args[0], Call)]
        calls += self.core.calls()
        for part in self.core.parts:
            part.after_fork(self.error)
        for call in [*calls, self.opened, self.ended]:
            call.waiters.clear()  # the waiting threads do not exist in the child
            call.fail(self.error)

    # --- main loop ------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            with self._place:
                while self._run_iteration():
                    pass
        except RaftMQError as error:
            self._end(error)
        except BaseException as error:
            failure = Unavailable(f"the client's I/O thread failed: {error!r}")
            failure.__cause__ = error
            self._end(failure)
            raise  # logged by `start_thread`, because there may be no caller to see it
        else:
            self._end(self.core.error or ClientClosed("the client is closed"))

    def _run_iteration(self) -> bool:
        """Run one loop iteration. Return False when the session has ended."""
        self._place.begin_turn()
        if self._abandoned:
            self._send_final_frames()
            return False
        core = self.core
        self._woken = False
        self._run_commands()
        now = _now_ms()
        if not core.in_service and core.session:
            self._continue_resuming(now)
        if self._skipped_links:
            self._check_skipped_links(now)
        if not core.in_service:
            self._check_redial(now)
        link = self._link
        if link is None:
            self._dial(now)
        elif self._wake_flags != SIGNALED or now >= self._timer_ms or not core.in_service:
            # Otherwise only a caller woke the thread, and reading would delay its operation.
            self._receive(link, now)
            if core.nearer or self._nearer is not None:
                self._move_nearer(now)
        if core.error is not None:
            return False
        core.finish_turn()
        link = self._link
        if link is not None and core.in_service:
            while operations := core.take(now):
                if not link.send(encode_operations(core.floor, operations)):
                    self._drop_link(now, "the connection was lost")
                    break
            else:
                if self._send_waiters:
                    link.await_written()
                while self._send_waiters and not link.has_unsent_data:
                    self._send_waiters.pop().resolve()
        core.announce()
        if self._space_waiters:
            self._wake_publishers()
        if self._closing is not None and self._is_closed(now, self._closing):
            return False
        self._sleep(now)
        return True

    def _send_final_frames(self) -> None:
        """Flush fire-and-forget commands, such as lock releases, before abandoning the link."""
        core, link = self.core, self._link
        if link is None or not core.in_service or core.error is not None:
            return
        self._run_commands()
        while operations := core.take(_now_ms()):
            link.send(encode_operations(core.floor, operations))
        self._place.end_turn()
        link.close(linger_ms=GOODBYE_LINGER_MS)
        self._link = None

    def _run_commands(self) -> None:
        commands = self.commands
        for _ in range(len(commands)):
            act, args = commands.popleft()
            try:
                act(*args)
            except BaseException:
                commands.appendleft((act, args))  # so that `_end` fails its call
                raise

    def _sleep(self, now: int) -> None:
        ends = self._timer_ms = self._next_wakeup_ms(now)
        self._place.end_turn()
        if self._wake_flags & SIGNALED:
            self._wake.clear()  # only now, because the system call would delay the callers' frames
        self._wake_flags = READY
        self._asleep = True
        if self.commands or self._woken or self._abandoned:
            self._asleep = False
            return
        timeout_ms = max(0, ends - now)
        link = self._link
        if link is not None:
            self._wake_flags = link.wait(timeout_ms)
        elif self._idle.poll(timeout_ms):
            self._wake_flags = SIGNALED
        if not self._asleep:  # a caller may have set the signal after the poll returned
            self._wake_flags |= SIGNALED
        self._asleep = False

    def _next_wakeup_ms(self, now: int) -> int:
        """Return the time at which the thread must wake up to run its next timer."""
        ends = now + SLEEP_MS
        if self._link is None:
            ends = min(ends, self._dial_at, self._give_up_at)
        elif not self.core.in_service:
            ends = min(ends, self._attempt_ends, self._give_up_at)
        else:
            ends = min(ends, self._last_received_ms + SILENCE_MS + 1)
            if self._unavailable_since:
                ends = min(ends, self._unavailable_since + NOT_SERVING_MS + 1)
            repeat = self.core.sender.resend_due_ms()
            if repeat is not None:
                ends = min(ends, repeat)
            if self._nearer is not None:
                ends = min(ends, now + NEARER_POLL_MS)
        if self._skipped_links:
            ends = min(ends, now + NEARER_POLL_MS)
        if self._redial.due_ms is not None:
            ends = min(ends, self._redial.due_ms)
        due = self.core.due_ms()
        if due is not None:
            ends = min(ends, now + max(0, due - lease_clock()))
        if self._closing is not None:
            ends = min(ends, self._closing)
        return ends

    def _wake_publishers(self) -> None:
        for _ in range(len(self._space_waiters)):
            entry = self._space_waiters.popleft()
            group, count, size, waiter = entry
            if group.unconfirmed <= count and group.unconfirmed_bytes <= size:
                waiter.set()
            else:
                self._space_waiters.append(entry)

    def _close(self, ends_ms: int) -> None:
        if self._closing is None:
            self._closing = ends_ms
            for part in self.core.parts:
                part.close()

    def _is_closed(self, now: int, ends: int) -> bool:
        core, link = self.core, self._link
        if core.unanswered and now < ends:
            return False
        if link is not None and core.in_service:
            self._say_goodbye(link)
        elif core.session and now < ends:
            return False  # disconnected; wait for a new link on which to send `Goodbye`
        return True

    def _say_goodbye(self, link: Link) -> None:
        link.send(encode_operations(self.core.floor, [self.core.goodbye()]))
        self._place.end_turn()
        link.close(linger_ms=GOODBYE_LINGER_MS)
        self._link = None

    def _end(self, error: RaftMQError) -> None:
        """Fail the session, wake all waiting callers and close the links."""
        if self.error is None:
            self.error = error
        error = self.error
        self._fail_core(error)
        while self.commands:
            _, args = self.commands.popleft()
            if args and isinstance(args[0], Call):
                args[0].fail(error)
        while self._send_waiters:
            self._send_waiters.pop().fail(error)
        while self._space_waiters:
            self._space_waiters.popleft()[3].set()
        for part in self.core.parts:
            with reporting_failure(THREAD_NAME):
                part.ended()
        self.opened.fail(error)
        for link in (self._link, self._nearer, *self._skipped_links):
            if link is not None:
                link.close()
        self._link = self._nearer = None
        self._skipped_links = []
        self._former.close()
        self._redial.stop()
        self._wake = NoSignal()  # a caller about to set the old signal still holds a reference
        self.ended.resolve()

    def _fail_core(self, error: RaftMQError) -> None:
        """Fail all pending calls, even if the state is inconsistent or a callback raises."""
        core, calls = self.core, self.core.sender.calls()
        try:
            core.fail(error)
        except Exception as bug:  # noqa: BLE001  logged with its traceback
            for part in core.parts:
                with suppress(Exception):
                    calls += part.calls()
                    part.fail(error)
            for call in calls:
                with suppress(Exception):
                    call.fail(error)
            report_failure(THREAD_NAME, bug)

    # --- connection management ------------------------------------------------------------

    def _continue_resuming(self, now: int) -> None:
        self._former.poll(now)
        if self._keeps_reconnecting and self._keeps_reconnecting((now - self._lost_ms) / 1000):
            self._give_up_at = max(self._give_up_at, now + EXTENSION_MS)

    def _dial(self, now: int) -> None:
        if self._has_wrong_ca_data():
            raise ConfigError(next(iter(self._other_ca.values())))
        if now >= self._give_up_at or self._is_refused(now):
            what = "reconnect" if self.core.session else "connect"
            nodes = ", ".join(self._dialer.nodes)
            why = f"; {self.core.why}" if self.core.why else ""
            error = ConnectFailed(f"could not {what} to any of {nodes}: {self._last_failure}{why}")
            error._stage = self._last_stage
            raise error
        if now < self._dial_at:
            return
        node = self._dialer.next()
        self._hello_sent = False
        self._link = self._connect(node)
        self._attempt_ends = _now_ms() + CONNECT_MS * self._dialer.timeout_factor
        self._halfway = (now + self._give_up_at) // 2

    def _connect(self, node: str) -> Link:
        return self._new_link(self._zmq, node, self._wake, self._names)

    def _check_redial(self, now: int) -> None:
        if self._link is not None and (self._link.up or self._link.is_connected):
            self._redial.suspend()
        elif link := self._redial.poll(now, self._connect):
            self._switch_to(link, now)

    def _switch_to(self, link: Link, now: int) -> None:
        """Replace the current connection attempt with one that has got further."""
        if self._link is not None:
            self._link.close()
        self._link, self._hello_sent = link, False
        self._attempt_ends = now + CONNECT_MS

    def _has_wrong_ca_data(self) -> bool:
        """Unlike a file, a URL cannot be corrected while the client retries.

        But if it has worked before, or fails for only a minority, the mistake is on the nodes.
        """
        dialer = self._dialer
        return len(self._other_ca) * 2 > len(dialer.nodes) and not (
            dialer.has_untried or dialer.last_working or self._proven_login()
        )

    def _is_refused(self, now: int) -> bool:
        return (
            not self.core.session
            and self._refused_only
            and bool(self._dialer.failures)
            and now - self._first_tried >= REFUSED_MS
        )

    def _receive(self, link: Link, now: int) -> None:
        link.poll_events()
        core = self.core
        for _ in range(FRAMES_PER_ITERATION):
            frame = link.receive()
            if frame is None:
                break
            self._last_received_ms = now
            was_in_service = core.in_service
            try:
                answers = decode_answers(frame)
            except ProtocolError as error:
                self._drop_link(
                    now,
                    f"{link.node} is not a client port, or runs an incompatible version: {error}",
                )
                return
            if not was_in_service:
                self._check_version(link, answers)
            core.receive(answers)
            if core.in_service and not was_in_service:
                self._on_welcome(link)
            elif not core.in_service and core.serving:
                self._attempt_ends = now + WELCOME_MS  # the node asks for more time
        if core.error is not None:
            return
        if core.in_service:
            self._dialer.update_nodes(core.nodes)
        if core.denied is not None:
            why = f"{link.node} rejected the session: {core.denied.text}"
            is_rejected = core.denied.code == Code.ACCESS_REFUSED
            if is_rejected and (login := self._proven_login()):
                login.rejection = why
            self._drop_link(now, why, is_rejected=is_rejected)
        elif link.down:
            self._refused_only = self._refused_only and link.refused
            if link.has_other_ca:
                self._other_ca[link.node] = f"{link.node} is {link.fault}"
            self._drop_link(now, f"{link.node} is {link.fault}")
        elif core.in_service:
            self._check_link_health(link, now)
        elif link.up and not self._hello_sent:
            self._send_hello(link, now)
        elif link.is_delayed and now < self._delay_deadline(link):
            self._attempt_ends = now + CONNECT_MS  # the timeout covers only connecting
        elif now >= self._attempt_ends or now >= self._give_up_at:
            self._refused_only = False
            may_answer = link.is_unanswered and link.is_delayed
            self._drop_link(now, self._timeout_reason(link, now), keeps_open=may_answer)

    def _check_version(self, link: Link, answers: list[AnyAnswer]) -> None:
        """Raise `NotAllowed` if the cluster is too old, and close the session that it opened."""
        for answer in answers:
            if type(answer) is Welcome and (why := why_too_old(answer)):
                self._say_goodbye(link)
                raise NotAllowed(why)

    def _delay_deadline(self, link: Link) -> int:
        """Return the deadline for a link that is still resolving its host or negotiating TLS.

        A node that has not responded gets only half of the remaining time if other nodes have not
        been tried yet.
        """
        if link.is_unanswered and self._dialer.has_untried:
            return self._halfway
        return self._give_up_at

    def _check_skipped_links(self, now: int) -> None:
        """Switch to a node that was skipped for being slow, if it has now responded.

        The skipped links are closed instead if another link is already up.
        """
        for link in tuple(self._skipped_links):
            present = self._link
            if present is None or not present.up:
                link.poll_events()
                if not (link.down or link.is_unanswered):
                    self._skipped_links.remove(link)
                    self._switch_to(link, now)
                    return
                if link.is_delayed and not link.down:
                    continue
            self._skipped_links.remove(link)
            link.close()

    def _timeout_reason(self, link: Link, now: int) -> str:
        if now < self._attempt_ends and self._dialer.failures:
            return self._last_failure  # this attempt was cut short, so report the previous one
        what = "did not open the session" if self._hello_sent else "did not complete the handshake"
        # A heartbeat proves that the address is a node's client port.
        is_known = self.core.why or (
            self._hello_sent and self._last_received_ms > self._hello_sent_at
        )
        hint = "the node may be busy, or this may not be a node's client port"
        return f"{link.node} {what} in time{'' if is_known else f': {hint}'}"

    def _send_hello(self, link: Link, now: int) -> None:
        self._hello_sent, self._hello_sent_at = True, now
        self._refused_only = False
        self._attempt_ends = now + WELCOME_MS
        if self._login is not None:
            user, credentials = self._login()
            if not link.is_private:
                credentials.pop(PASSWORD_KEY, None)  # nodes reject plaintext passwords
            self.core.log_in_as(user, credentials)
        link.send(encode_operations(self.core.floor, [self.core.hello()]))

    def _move_nearer(self, now: int) -> None:
        """Move the session to the node that leads most of the shards that the session uses.

        The session stays on its current node until the new link is up. It then resumes on the new
        link as in a failover, but without the delay of failure detection.
        """
        core, old, nearer = self.core, self._link, self._nearer
        if nearer is None:
            address, core.nearer = core.nearer, ""
            if now < self._move_at or self._closing is not None or not core.in_service:
                return
            self._nearer = self._connect(address)
            self._nearer_ends = now + CONNECT_MS
            return
        nearer.poll_events()
        if old is None or not core.in_service or self._closing is not None:
            self._move_at = now + MOVE_AGAIN_MS
        elif nearer.up:
            self._nearer, self._link = None, nearer
            self._move_at = now + MOVE_AGAIN_MS
            self._give_up_at = now + self._reconnect_ms
            self._moving = True
            core.link_lost()
            self._lost_ms = now
            self._former.keep(old)
            self._send_hello(nearer, now)
            return
        elif nearer.down or now >= self._nearer_ends:
            self._move_at = now + UNREACHABLE_MS
        else:
            return
        self._nearer = None
        nearer.close()

    def _on_welcome(self, link: Link) -> None:
        link.served = True
        if login := self._proven_login():
            login.rejection = ""
        self._former.close()
        self._redial.stop()
        self._dialer.record_success(link.node)
        self._unavailable_since = 0
        if self.opened.done and not self._moving:
            self.resumed += 1
        self._moving = False
        self.opened.resolve()

    def _check_link_health(self, link: Link, now: int) -> None:
        if now - self._last_received_ms > SILENCE_MS:
            self._drop_link(now, f"{link.node} has not sent anything for {SILENCE_MS} ms")
        elif self.core.serving:
            self._unavailable_since = 0
        elif not self._unavailable_since:
            self._unavailable_since = now
        elif now - self._unavailable_since > NOT_SERVING_MS:
            self._drop_link(now, f"{link.node} cannot reach a majority")

    def _drop_link(
        self, now: int, why: str, *, keeps_open: bool = False, is_rejected: bool = False
    ) -> None:
        link = self._link
        assert link is not None
        if why is not self._last_failure:  # see `_timeout_reason`
            self._last_failure = why
            if link.down:
                self._last_stage = "handshake" if link.is_reached else "dial"
            else:
                self._last_stage = "session" if self._hello_sent else "dial"
        if had_session := self.core.in_service:
            self._lost_ms, self._give_up_at = now, now + self._reconnect_ms
            self._dialer.lost(link.node, _JITTER.random())
            self._dial_at = now
        else:
            self._dial_at = now + self._dialer.failed(
                link.node, _JITTER.random(), is_rejected=is_rejected
            )
        if link.node == self._dialer.last_working:
            self._redial.record_failure(link, now)
        self.core.link_lost()
        self._moving = False
        self._unavailable_since = 0
        if keeps_open:
            self._skipped_links.append(link)
        elif had_session:
            self._former.keep(link)
        else:
            link.close()
        self._link = None


class Mailbox[T]:
    """Thread-safe queue that passes items from the I/O thread to the application."""

    def __init__(self) -> None:
        self._waiters: deque[Waiter] = deque()

    def take(self, io: IoThread) -> T | None:
        """Return the next item, or None. Raise the session's error if it has failed."""
        raise NotImplementedError

    def is_empty(self) -> bool:
        """Return whether the mailbox holds no items and no errors."""
        raise NotImplementedError

    def next(self, io: IoThread, timeout: float | None) -> T | None:
        """Wait for the next item, returning None on timeout. Raise the session's error if any."""
        ends = None if timeout is None else time.monotonic() + timeout
        while True:
            item = self.take(io)
            if item is not None:
                return item
            left = None if ends is None else ends - time.monotonic()
            if left is not None and left <= 0:
                return None
            waiter = io.platform.waiter()
            self._waiters.append(waiter)
            if self.is_empty() and io.error is None:
                waiter.wait(left)
            with suppress(ValueError):  # `wake` has already removed the waiter
                self._waiters.remove(waiter)

    def wake(self) -> None:
        """Wake all waiting callers so that they check for items again."""
        while self._waiters:
            try:
                self._waiters.popleft().set()
            except IndexError:  # another thread is draining the waiters too
                return


def timeout_error(timeout: float | None, why: str = "") -> DeadlineExceeded:
    """Return the error for a call that got no response within `timeout` seconds."""
    within = "" if timeout is None else f" within {round(timeout, 3):g} s"
    text = f"no response{within}; the operation may or may not have been applied"
    return DeadlineExceeded(f"{text} ({why})" if why else text)


def raise_copy(error: RaftMQError) -> None:
    """Raise a copy of `error`, so that tracebacks do not accumulate across callers."""
    raise copy.copy(error) from error.__cause__


def shut_down_context() -> None:
    """Let libzmq flush the final `Goodbye` frames at exit, if all I/O threads have stopped."""
    global _context
    if _context is not None and all(io.ended.done for io in _threads):
        _context.term()
        _context = None


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def _shared_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return the ZeroMQ context shared by all clients in this process.

    It is separate from the global context, which the application might terminate.
    """
    global _context
    if _context is None:
        _context = zmq.Context()
        _context.set(zmq.MAX_SOCKETS, 16_384)
    return _context


def _after_fork() -> None:
    global _context, _line
    _line = ThreadGate()
    for io in list(_threads):
        io.after_fork()
    _threads.clear()
    if _context is not None:
        _inherited.append(_context)
        _context = None


after_fork(_after_fork)
