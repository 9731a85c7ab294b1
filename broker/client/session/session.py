"""`Session`: a client's session with the cluster, shared by all threads and services of the client.

    Session --open()--> a session, kept across lost links --close()--> ended at the cluster too
       |                     \\--the session is lost--> failed: every call raises why
       +- a fork: the child's copy opens a session of its own at its first call

After a fork, the child process may go on using a client that only publishes or declares. A client
that has consumed is closed in the child, because its deliveries belong to the parent.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import zmq

from broker.client.session.calls import Call
from broker.client.session.checks import check_sendable
from broker.client.session.core import SessionCore
from broker.client.session.io_thread import IoThread, end_process, raise_anew
from broker.client.session.lease_clock import lease_clock
from broker.client.session.link import Link, NewLink
from broker.client.session.login import Login, LoginData, program_name
from broker.client.session.sender import Build
from broker.client.session.tls_link import ClearLink
from broker.client.session.url import Address, parse_url
from broker.client.session.wake_signal import WakeSignal
from broker.errors import ClientClosed, ConfigError, ConnectFailed, DeadlineExceeded, RaftMQError
from broker.protocol import Inspect
from broker.system.at_exit import at_exit
from broker.system.host_names import Names
from broker.version import __version__

CLOSE_S = 5.0
_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
_child = 0
"""The process in which `_end_with_child` has registered the finalizer."""

SomeSession = TypeVar("SomeSession", bound="Session")


class SessionSettings(NamedTuple):
    """The arguments of `Client` that concern its session. Times are in seconds."""

    timeout: float
    connect_timeout: float
    grace: float
    reconnect: float
    reopens: bool
    name: str


def check_above_0(**settings: float) -> None:
    """Raise `ConfigError`, naming the setting that is not above 0."""
    for setting, value in settings.items():
        if value <= 0:
            raise ConfigError(f"{setting} is {value}; it must be above 0")


class Session:
    """A client's session with the cluster. The session opens at the first call.

    Services send an operation with `call`. For anything more complex, they use `io_thread` and
    `wait`.
    """

    _io: IoThread | None = None
    _connect_s = 0.0  #: how long `_io` may take for its first connection

    def __init__(
        self, url: str, new_core: Callable[..., SessionCore], settings: SessionSettings
    ) -> None:
        """new_core: creates the core of a new session, with the parts of all services.

        Raise `ConfigError`, naming the wrong setting.
        """
        self.address: Address = parse_url(url)
        self.in_clear = ""
        """host:port of the node in whose process this client runs. It is reached without TLS."""
        self.leaves_at_once = False
        """Whether each frame goes to the kernel as soon as it is sent: see `ClearLink`."""
        new_links(self.address)  # raises an error here if a TLS file cannot be used
        self.login: Callable[[], LoginData] = Login(self.address)
        """Returns the data for each login. Clients inside a node replace this function."""
        check_above_0(timeout=settings.timeout, connect_timeout=settings.connect_timeout)
        for setting, value in (("grace", settings.grace), ("reconnect", settings.reconnect)):
            if value < 0:
                raise ConfigError(f"{setting} is {value}; it cannot be negative")
        self.timeout, self.name, self.reopens = settings.timeout, settings.name, settings.reopens
        self._new_core, self._settings = new_core, settings
        self._opening = threading.RLock()
        self._closed = False
        _sessions.add(self)

    # --- life -----------------------------------------------------------------------------

    def open(self: SomeSession, timeout: float | None = None) -> SomeSession:
        """Open the session. Idempotent. Raise `ConnectFailed` if no node answers in time."""
        self.io_thread(timeout)
        return self

    def close(self, timeout: float | None = None) -> None:
        """Wait for the answers of all operations under way, and end the session.

        timeout: longest wait in seconds; the default and the maximum are 5. Idempotent. The method
        raises no error if the cluster does not answer.
        """
        self._closed = True
        io = self._io
        if io is None or io.pid != os.getpid() or io.error is not None:
            return
        io.close(CLOSE_S if timeout is None else max(0.0, min(timeout, CLOSE_S)))

    def collect(self) -> None:
        """Drop the session at once, without telling the broker, which will notice the loss.

        Use this in a child process after a fork, and after errors.
        """
        self._closed = True
        io = self._io
        if io is not None:
            io.abandon(ClientClosed("the client was garbage-collected"))

    def __enter__(self: SomeSession) -> SomeSession:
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
        """Whether a node serves the session now; False while the client looks for another node."""
        return self.is_open and self.io_thread().core.in_service

    @property
    def resumed(self) -> int:
        """How often the session has resumed on a new link."""
        return 0 if self._io is None else self._io.resumed

    @property
    def error(self) -> RaftMQError | None:
        """The error with which the client failed; None: it has not failed."""
        return None if self._io is None else self._io.error

    @property
    def session(self) -> int:
        """The session's id; 0 before the session is open."""
        return 0 if self._io is None else self._io.core.session

    @property
    def node(self) -> str:
        """The name of the node that serves the session, or served it last."""
        return "" if self._io is None else self._io.core.node

    @property
    def node_address(self) -> str:
        """host:port of the node that the session is connected or connecting to; "" if none."""
        return "" if self._io is None else self._io.node_address

    @property
    def body_bytes_max(self) -> int | None:
        """The largest body that the cluster accepts, in bytes; None before the session is open."""
        return None if self._io is None else self._io.core.body_bytes_max

    # --- for services ---------------------------------------------------------------------

    def call(self, build: Build, timeout: float | None) -> Any:
        """Send an operation that has one answer, and return the answer.

        build: creates the operation with the seq that it is given. timeout: in seconds; None: the
        client's. If no answer comes in time, the broker may have done the operation or not.
        """
        ends = time.monotonic() + (self.timeout if timeout is None else timeout)
        check_sendable(build(0))
        io = self.io_thread(timeout)
        call = Call()
        io.submit(io.core.request, call, build)
        return self.wait(io, call, ends)

    def inspect(self, what: str, *, timeout: float | None = None, **arguments: Any) -> Any:
        """Plain data about the cluster; `what` is "queues", "sessions", "status", "caches",
        "exchanges", "bindings" or "policies".

        arguments: of the last three, only those of this `vhost`; of bindings also only those
        from this `exchange` or to this `queue`.
        """
        return self.call(lambda seq: Inspect(seq, what, arguments or None), timeout)

    @staticmethod
    def wait(io: IoThread, call: Call, ends: float) -> Any:
        """The answer to a call. After `DeadlineExceeded` the client stops repeating the operation.

        ends: the deadline, by `time.monotonic`.
        """
        try:
            return io.wait(call, max(0.0, ends - time.monotonic()))
        except DeadlineExceeded:
            if not call.done:
                io.submit(io.core.withdraw, call)
            raise

    def io_thread(self, timeout: float | None = None) -> IoThread:
        """The I/O thread of the live session; opens a session if this process has none yet."""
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
            io, given_s = self._present_or_new(left_s)
            try:
                self._await_opening(io)
                return io
            except ConnectFailed:
                # Another thread may have begun this attempt, with less time than this one has.
                is_cut_short, left_s = given_s < left_s, ends - time.monotonic()
                if not is_cut_short or left_s <= 0 or io.core.session:
                    raise

    def _present_or_new(self, connect_s: float) -> tuple[IoThread, float]:
        """Return the I/O thread, and the seconds that it got for its first connection."""
        with self._opening:
            io = self._io
            if self._closed:
                raise ClientClosed("the client is closed")
            if io is not None and io.pid != os.getpid():
                if io.core.is_bound:
                    raise ClientClosed(
                        "this client has consumers in the parent process, so create a new client "
                        "in this process"
                    )
                io = None
            elif io is not None and io.error is not None and self.reopens:
                io = io if io.core.is_bound else None
            if io is None:
                _end_with_child()
                io = self._io = self._new_io_thread(connect_s)
                self._connect_s = connect_s
            return io, self._connect_s

    def _await_opening(self, io: IoThread) -> None:
        try:
            if io.error is not None:
                raise_anew(io.error)
            io.wait(io.opened, self._settings.connect_timeout + 1.0)
        except RaftMQError as error:
            with self._opening:
                if self._io is io and not io.core.session:
                    io.abandon(ClientClosed("the client could not connect"))
                    self._io = None  # no operation was sent, so the next call may try again
            if isinstance(error, DeadlineExceeded):  # the I/O thread has not even given up in time
                raise ConnectFailed(
                    f"could not connect to any of {', '.join(self.address.nodes)} in time: this "
                    "process or its machine is too busy"
                ) from None
            raise

    def _new_io_thread(self, connect_s: float) -> IoThread:
        address = self.address
        core = self._new_core(
            token=os.urandom(16),
            vhost=address.vhost,
            grace_ms=int(self._settings.grace * 1000),
            about={
                "hostname": socket.gethostname(),
                "pid": str(os.getpid()),
                "product": "raftmq",
                "version": __version__,
                "name": self.name,
                "program": program_name(sys.argv),
            },
            lease_clock=lease_clock,
        )
        return IoThread(
            core,
            address.nodes,
            connect_ms=int(connect_s * 1000),
            reconnect_ms=int(self._settings.reconnect * 1000),
            new_link=new_links(address, self.in_clear, leaves_at_once=self.leaves_at_once),
            login=self.login,
        )


def new_links(address: Address, in_clear: str = "", *, leaves_at_once: bool = False) -> NewLink:
    """Return the function or class that creates links to the nodes of this cluster.

    in_clear: the one node that is reached without TLS. Raise `ConfigError` if a TLS file
    cannot be used.
    """
    if not address.tls:
        return ClearLink if leaves_at_once else Link
    # Imported here because the `ssl` module takes long to load.
    from broker.client.session.tls_link import TlsLink
    from broker.security.tls import Trust, context_for

    trust = Trust(address.ca, address.cert, address.key)
    context_for(trust)

    def new_link(
        context: zmq.Context[zmq.Socket[bytes]], node: str, wake: WakeSignal, names: Names
    ) -> Link:
        if node == in_clear:
            return Link(context, node, wake, names)
        return TlsLink(trust, context, node, wake, names)

    return new_link


def _at_exit() -> None:
    """At exit, close the sessions that the application did not close.

    So their messages return to the queues at once, not after the grace period.
    """
    for session in list(_sessions):
        session.close(1.0)
    end_process()


def _end_with_child() -> None:
    """Register `_at_exit` as a finalizer in a child process of `multiprocessing`.

    Such a process runs its finalizers when it ends, but no `atexit` functions.
    """
    global _child
    if "multiprocessing.util" not in sys.modules or _child == os.getpid():
        return
    from multiprocessing import parent_process, util

    if parent_process() is not None:
        _child = os.getpid()
        util.Finalize(None, _at_exit, exitpriority=1)


def _after_fork() -> None:
    for session in list(_sessions):
        session._opening = (
            threading.RLock()
        )  # a thread that exists only in the parent may hold the old lock


at_exit(_at_exit)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)
