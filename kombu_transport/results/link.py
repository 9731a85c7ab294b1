"""The client that all result backends of a process share for one cluster.

    (url, options) --first use--> a client, shared by all threads
                   --it failed, or this is a forked child--> another one

A backend is created before a worker forks, and often once for each application or thread. A session
and an I/O thread for each backend would cost too much. A child process never uses the client of its
parent, and does not even close it.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import Any

import msgspec

from broker.client import Client
from broker.client.session.url import TLS_SCHEME, Address
from broker.system.at_exit import at_exit
from kombu_transport import url as urls
from kombu_transport.options import CONNECT_TIMEOUT_S

DAY_S = 86_400.0

BARE = "raftmq://"
BARE_TLS = "raftmqs://"
"""URLs without a node mean `urls.LOCAL`."""


class LinkOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the connection in `result_backend_transport_options`. Durations are in
    seconds."""

    connect_timeout: float = CONNECT_TIMEOUT_S
    """Longest time to find a node at the first call."""

    request_timeout: float = 10.0
    """Longest time for storing or reading a result, before the next attempt."""

    session_grace: float = 5.0
    """How long the broker keeps the session after the connection broke. Then another worker can
    finish a chord that a dead worker had claimed."""

    reconnect_timeout: float = 15.0
    """After a lost connection, the client looks for another node for this long. Then it opens a new
    session."""

    confirm_results: bool = False
    """Wait until each result is confirmed before the worker takes its next task."""

    connection_name: str = "results"
    """Shown by the broker's tools."""


class Link:
    """Holds the shared client of one cluster; see `link_to`."""

    def __init__(self, address: Address, options: LinkOptions) -> None:
        self.address = address
        self.options = options
        self._client: Client | None = None
        self._renewing = threading.Lock()

    def client(self) -> Client:
        """Return a client that has not failed. Its first call opens the session."""
        client = self._client
        if client is not None and client.error is None:
            return client
        with self._renewing:
            client = self._client
            if client is not None and client.error is None:
                return client
            options = self.options
            client = Client(
                urls.render(self.address),
                timeout=options.request_timeout,
                connect_timeout=options.connect_timeout,
                grace=options.session_grace,
                reconnect=options.reconnect_timeout,
                name=options.connection_name,
            )
            # A worker's task ends when its result has left the process, so that it is not lost if
            # the process is killed.
            client.leaves_at_once = True
            self._client = client
            return client

    def forget(self) -> None:
        """Drop the client in a forked child, because it belongs to the parent. Replace the lock,
        because a thread of the parent may have held it."""
        self._renewing = threading.Lock()
        self._client = None


_links: dict[tuple[Address, LinkOptions], Link] = {}
_parents: list[Client] = []  # in a child: never used, never freed


def link_to(address: Address, options: LinkOptions) -> Link:
    """Return the link for these arguments; equal arguments return the same object."""
    return _links.setdefault((address, options), Link(address, options))


def address_of(url: str | None) -> Address:
    """Return the address in the URL of a result backend. Nodes are separated by `,` or by Kombu's
    `;`.

    Raise `ConfigError` if the URL is not valid.
    """
    said = [part for part in (url or "").split(";") if part.strip()]
    parts = [part for part in said if part.strip() not in (BARE, BARE_TLS)]
    local = f"{BARE_TLS}{urls.LOCAL}" if BARE_TLS in map(str.strip, said) else urls.LOCAL
    return urls.joined(parts or [local])


def ssl_of_broker(conf: Any) -> object:
    """Return `broker_use_ssl` of a Celery application if its broker is RaftMQ too. The setting for
    another broker does not apply to this cluster."""
    broker = conf.get("broker_write_url") or conf.get("broker_url") or ""
    first = broker if isinstance(broker, str) else next(iter(broker), "")
    is_ours = str(first).lower().startswith((f"{urls.SCHEME}://", f"{TLS_SCHEME}://"))
    return conf.get("broker_use_ssl") if is_ours else None


def masked(address: Address, mask: str = "**") -> str:
    """Return one URL with all nodes and a masked password."""
    if not address.password:
        return urls.render(address)
    return urls.render(msgspec.structs.replace(address, password=mask), safe=mask)


def is_over() -> bool:
    """Whether this program is ending and closes its sessions. Threads in the background must then
    stop waiting and not log errors."""
    return _over


def ends_with_program() -> bool:
    """Whether this is a background thread of a program that is ending."""
    return _over and threading.current_thread() is not threading.main_thread()


def _at_exit() -> None:
    global _over
    _over = True


_over = False
at_exit(
    _at_exit
)  # registered after the client's exit function, so it runs before the sessions close


def _after_fork() -> None:
    for link in _links.values():
        if link._client is not None:
            _parents.append(link._client)
        link.forget()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_after_fork)
