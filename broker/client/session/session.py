"""`Session`, a client's session with the cluster, shared by all of its threads and services.

A session survives reconnects and lasts until `close`, which also ends it in the cluster. If the
session is lost, later calls raise the error that ended it, unless `reopens` is set.

A forked child can keep using a client that only publishes or declares, and opens its own session on
first use. A client that has consumed messages is closed in the child, because its deliveries belong
to the parent.
"""

import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple
lazy from multiprocessing import parent_process, util

import zmq

from broker.client.session import proven_logins
from broker.client.session.ca_data import decode_ca_data
from broker.client.session.calls import Call
from broker.client.session.checks import check_sendable
from broker.client.session.core import SessionCore
from broker.client.session.io_thread import IoThread, raise_copy, shut_down_context
from broker.client.session.lease_clock import lease_clock
from broker.client.session.link import Link, LinkFactory
from broker.client.session.login import Login, LoginData, program_name
from broker.client.session.sender import Build
from broker.client.session.tls_link import PlaintextLink
from broker.client.session.url import Address, parse_url
from broker.client.session.wake_signal import WakeSignal
from broker.errors import ClientClosed, ConfigError, ConnectFailed, DeadlineExceeded, RaftMQError
from broker.protocol import Inspect
from broker.system.at_exit import at_exit
from broker.system.host_names import Resolver
from broker.system.native_threads import after_fork
from broker.system.processes import pid_namespace
from broker.version import __version__
from broker.wire.metadata import SILENCE_GRACE
from broker.wire.status import PID_NAMESPACE
lazy from broker.client.session.tls_link import TlsLink
lazy from broker.security.tls import TlsFiles, context_for

CLOSE_S = 5.0
_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
_child = 0
"""Id of the process in which `_register_child_finalizer` last registered its finalizer."""


class SessionSettings(NamedTuple):
    """The session-related arguments of `Client`. Times are in seconds."""

    timeout: float
    connect_timeout: float
    grace: float
    reconnect: float
    reopens: bool
    name: str
    silence_grace: float = 0.0
    keeps_reconnecting: Callable[[float], bool] | None = None


def check_positive(**settings: float) -> None:
    """Raise `ConfigError` if any of the given settings is not positive."""
    for setting, value in settings.items():
        if value <= 0:
            raise ConfigError(f"{setting} is {value}; it must be greater than 0")


class Session:
    """A client's session with the cluster, opened on first use.

    Services use `call` for simple requests, and `io_thread` and `wait` for anything more complex.
    """

    _io: IoThread | None = None
    _connect_s = 0.0  #: connect timeout that `_io` was started with

    def __init__(
        self, url: str, new_core: Callable[..., SessionCore], settings: SessionSettings
    ) -> None:
        """Validate the settings without connecting. Raise `ConfigError` if one is invalid.

        `new_core` creates the state machine, including all service components, for each new
        session.
        """
        self.address: Address = parse_url(url)
        self.in_clear = ""
        """The host:port of a node to connect to without TLS, or "".

        A client that runs inside a node sets this to that node's address.
        """
        self.properties: dict[str, str] = {}
        """Further client properties, which every node stores with the session."""
        self.leaves_at_once = False
        """Whether frames bypass libzmq and go straight to the kernel. See `PlaintextLink`."""
        link_factory(self.address)  # fail early if a TLS file is unusable
        self.login: Callable[[], LoginData] = Login(self.address)
        """Function that returns the credentials for a login. A client inside a node replaces it."""
        check_positive(timeout=settings.timeout, connect_timeout=settings.connect_timeout)
        for setting in ("grace", "reconnect", "silence_grace"):
            if (value := getattr(settings, setting)) < 0:
                raise ConfigError(f"{setting} is {value}; it cannot be negative")
        self.timeout, self.name, self.reopens = settings.timeout, settings.name, settings.reopens
        self._new_core, self._settings = new_core, settings
        self._opening = threading.RLock()
        self._closed = False
        _sessions.add(self)

    # --- lifecycle ------------------------------------------------------------------------

    def open[SomeSession: Session](self: SomeSession, timeout: float | None = None) -> SomeSession:
        """Open the session if it is not open. Raise `ConnectFailed` if no node responds in time."""
        self.io_thread(timeout)
        return self

    def close(self, timeout: float | None = None) -> None:
        """Wait for pending operations to complete, then close the session.

        This is idempotent and does not raise if the cluster is unresponsive.

        Args:
            timeout: Seconds to wait. The default and the maximum are both 5.
        """
        self._closed = True
        io = self._io
        if io is None or io.pid != os.getpid() or io.error is not None:
            return
        io.close(CLOSE_S if timeout is None else max(0.0, min(timeout, CLOSE_S)))

    def collect(self) -> None:
        """Abandon the session immediately, leaving the broker to detect the disconnect.

        Use this in a forked child or after an error.
        """
        self._closed = True
        io = self._io
        if io is not None:
            io.abandon(ClientClosed("the client was garbage-collected"))

    def __enter__[SomeSession: Session](self: SomeSession) -> SomeSession:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        self.collect()

    @property
    def is_open(self) -> bool:
        io = self._io
        return io is not None and io.error is None and io.opened.done

    @property
    def is_linked(self) -> bool:
        """Whether the session is currently connected to a node. False while reconnecting."""
        return self.is_open and self.io_thread().core.in_service

    @property
    def _unavailable_reason(self) -> str:
        return "" if self._io is None else self._io.unavailable_reason

    @property
    def resumed(self) -> int:
        """Number of times the session has resumed after a reconnect."""
        return 0 if self._io is None else self._io.resumed

    @property
    def error(self) -> RaftMQError | None:
        """The error that caused the client to fail, or None."""
        return None if self._io is None else self._io.error

    @property
    def session(self) -> int:
        """The session id, or 0 before the session is open."""
        return 0 if self._io is None else self._io.core.session

    @property
    def node(self) -> str:
        """Name of the node that the session is, or was last, connected to."""
        return "" if self._io is None else self._io.core.node

    @property
    def node_address(self) -> str:
        """The host:port of the node that the session is connected or connecting to, or ""."""
        return "" if self._io is None else self._io.node_address

    @property
    def body_bytes_max(self) -> int | None:
        """The cluster's maximum message body size in bytes, or None before the session is open."""
        return None if self._io is None else self._io.core.body_bytes_max

    # --- interface for services -----------------------------------------------------------

    def call(self, build: Build, timeout: float | None) -> Any:
        """Send a request and return the broker's response.

        Args:
            build: Builds the operation from its sequence number.
            timeout: Seconds to wait, or None for the client's default. After a timeout, the
                operation may or may not have been applied.
        """
        ends = time.monotonic() + (self.timeout if timeout is None else timeout)
        check_sendable(build(0))
        io = self.io_thread(timeout)
        call = Call()
        io.submit(io.core.request, call, build)
        return self.wait(io, call, ends)

    def inspect(self, what: str, *, timeout: float | None = None, **arguments: Any) -> Any:
        """Return information about the cluster as plain lists and dicts.

        Args:
            what: "queues", "sessions", "status", "caches", "exchanges", "bindings" or "policies".
            **arguments: Filters. The last three kinds accept `vhost`, and "bindings" also accepts
                the source `exchange` and the destination `queue`. "queues" accepts `vhost`, `name`
                and `having`, which is "messages", "checked_out", "scheduled", "set_aside" or
                "keys".
        """
        return self.call(lambda seq: Inspect(seq, what, arguments or None), timeout)

    @staticmethod
    def wait(io: IoThread, call: Call, ends: float) -> Any:
        """Return a call's result, waiting until the `time.monotonic` deadline `ends`.

        On timeout, stop resending the operation and raise `DeadlineExceeded`.
        """
        try:
            return io.wait(call, max(0.0, ends - time.monotonic()))
        except DeadlineExceeded:
            if not call.done:
                io.submit(io.core.withdraw, call)
            raise

    def io_thread(self, timeout: float | None = None) -> IoThread:
        """Return the session's I/O thread, opening a session if this process has none."""
        io = self._io
        if io is not None and io.error is None and io.opened.done:
            return io
        return self._reopen(timeout)

    def _reopen(self, timeout: float | None) -> IoThread:
        seconds = self._settings.connect_timeout
        if timeout is not None:
            seconds = min(seconds, max(0.0, timeout))
        ends, left_s = time.monotonic() + seconds, seconds
        while True:
            io, given_s = self._get_or_start_thread(left_s)
            if given_s > left_s:
                self._join_longer_attempt(io, left_s)
            try:
                self._await_opening(io)
                return io
            except ConnectFailed:
                # Retry if another thread started this attempt with a shorter timeout.
                is_cut_short, left_s = given_s < left_s, ends - time.monotonic()
                if not is_cut_short or left_s <= 0 or io.core.session:
                    raise

    def _get_or_start_thread(self, connect_s: float) -> tuple[IoThread, float]:
        """Return the I/O thread, starting one if needed, and its connect timeout in seconds."""
        with self._opening:
            io = self._io
            if self._closed:
                raise ClientClosed("the client is closed")
            if io is not None and io.pid != os.getpid():
                if io.core.is_bound:
                    raise ClientClosed(
                        "this client has consumers in the parent process; create a new client "
                        "in this process"
                    )
                io = None
            elif io is not None and io.error is not None and self.reopens:
                io = io if io.core.is_bound else None
            if io is None:
                _register_child_finalizer()
                io = self._io = self._new_io_thread(connect_s)
                self._connect_s = connect_s
            return io, self._connect_s

    def _join_longer_attempt(self, io: IoThread, seconds: float) -> None:
        """Wait for another thread's attempt to end. A timeout leaves that attempt running."""
        if io.error is None:
            with suppress(RaftMQError):  # `_await_opening` handles a failed attempt
                io.wait(io.opened, seconds)
        if io.error is None and not io.opened.done:
            nodes, reason = ", ".join(self.address.nodes), io.unavailable_reason
            text = f"could not connect to any of {nodes} within {seconds:.3g} s"
            raise ConnectFailed(f"{text}: {reason}" if reason else text)

    def _await_opening(self, io: IoThread) -> None:
        try:
            if io.error is not None:
                raise_copy(io.error)
            io.wait(io.opened, self._settings.connect_timeout + 1.0)
        except RaftMQError as error:
            with self._opening:
                if self._io is io and not io.core.session:
                    io.abandon(ClientClosed("the client could not connect"))
                    self._io = None  # nothing was sent, so the next call can safely retry
            if isinstance(error, DeadlineExceeded):  # the I/O thread missed its own deadline
                raise ConnectFailed(
                    f"could not connect to any of {', '.join(self.address.nodes)} in time: this "
                    "process or its machine is too busy"
                ) from None
            raise

    def _new_io_thread(self, connect_s: float) -> IoThread:
        address, silence_ms = self.address, int(self._settings.silence_grace * 1000)
        core = self._new_core(
            token=os.urandom(16),
            vhost=address.vhost,
            grace_ms=int(self._settings.grace * 1000),
            about={
                "hostname": socket.gethostname(),
                "pid": str(os.getpid()),
                "product": "raftmq",
                "version": __version__,
                **({SILENCE_GRACE: str(silence_ms)} if silence_ms else {}),
                "name": self.name,
                "program": program_name(sys.argv),
                PID_NAMESPACE: pid_namespace(),
                **self.properties,
            },
            lease_clock=lease_clock,
        )
        return IoThread(
            core,
            address.nodes,
            connect_ms=int(connect_s * 1000),
            reconnect_ms=int(self._settings.reconnect * 1000),
            new_link=link_factory(address, self.in_clear, leaves_at_once=self.leaves_at_once),
            login=self.login,
            keeps_reconnecting=self._settings.keeps_reconnecting,
            proven_login=lambda: proven_logins.find(address),
        )


def link_factory(
    address: Address, in_clear: str = "", *, leaves_at_once: bool = False
) -> LinkFactory:
    """Return the factory that creates links to the cluster's nodes.

    `in_clear` is the address of a node to reach without TLS. Raise `ConfigError` if a TLS file is
    unusable.
    """
    if not address.tls:
        return PlaintextLink if leaves_at_once else Link
    trust = TlsFiles(address.ca, address.cert, address.key, decode_ca_data(address.ca_data))
    context_for(trust)

    def new_link(
        context: zmq.Context[zmq.Socket[bytes]], node: str, wake: WakeSignal, names: Resolver
    ) -> Link:
        if node == in_clear:
            return Link(context, node, wake, names)
        return TlsLink(trust, context, node, wake, names)

    return new_link


def _at_exit() -> None:
    """Close any sessions that are still open at exit.

    This requeues their messages immediately rather than after the grace period.
    """
    for session in list(_sessions):
        session.close(1.0)
    shut_down_context()


def _register_child_finalizer() -> None:
    """Register `_at_exit` as a finalizer if this is a `multiprocessing` child.

    Such processes run finalizers on exit, but not `atexit` handlers.
    """
    global _child
    if "multiprocessing.util" not in sys.modules or _child == os.getpid():
        return
    if parent_process() is not None:
        _child = os.getpid()
        util.Finalize(None, _at_exit, exitpriority=1)


def _after_fork() -> None:
    for session in list(_sessions):
        session._opening = (
            threading.RLock()
        )  # the old lock may be held by a thread that exists only in the parent


at_exit(_at_exit)
after_fork(_after_fork)
