"""The per-cluster client that all result backends in a process share.

One client is created on first use for each combination of URL and options, and all threads share
it. It is replaced if it fails or the process forks.

Backends are created before a worker forks, and often once per application or thread, so a session
and an I/O thread for each would be too expensive. A child process never uses or closes its parent's
client.
"""

import threading
from typing import Any

import msgspec

from broker.client import Client
from broker.client.session import proven_logins
from broker.client.session.ca_data import abbreviate_ca_data
from broker.client.session.url import TLS_SCHEME, Address
from broker.system.at_exit import at_exit
from broker.system.native_threads import after_fork
from kombu_transport import url as urls
from kombu_transport.config.options import CONNECT_TIMEOUT_S, SILENCE_GRACE_S
from kombu_transport.runtime import forks  # noqa: F401  registers fork handlers
from kombu_transport.runtime.shutdown import is_stopping

DAY_S = 86_400.0

BARE = "raftmq://"
BARE_TLS = "raftmqs://"
"""URLs without a host, which default to `urls.LOCAL`."""


class LinkOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Connection options in `result_backend_transport_options`. Durations are in seconds."""

    connect_timeout: float = CONNECT_TIMEOUT_S
    """Timeout for connecting to a node on first use."""

    request_timeout: float = 10.0
    """Timeout for one attempt to store or read a result."""

    session_grace: float = 5.0
    """Time for which the broker keeps a disconnected session. After that, another worker can
    complete a chord that the session had claimed.
    """

    reconnect_timeout: float = 15.0
    """Time for which the client tries other nodes after a disconnect before it opens a new
    session.
    """

    confirm_results: bool = False
    """Whether a worker waits for each result to be confirmed before it takes the next task."""

    connection_name: str = "results"
    """Name that identifies the connection in the management tools."""

    silence_grace: float = SILENCE_GRACE_S
    """The same as `session_grace`, for a client that has gone silent."""


def create_client(address: Address, options: LinkOptions, **settings: Any) -> Client:
    """Return an unconnected client. `settings` are further arguments of `Client`."""
    return Client(
        urls.render(address),
        timeout=options.request_timeout,
        connect_timeout=options.connect_timeout,
        grace=options.session_grace,
        reconnect=options.reconnect_timeout,
        name=options.connection_name,
        **settings,
    )


class SharedClient:
    """A wrapper that creates a process-wide client on demand and replaces it after a failure.

    A direct client bypasses libzmq, so a result that it has sent survives a kill of the process.
    However, only libzmq keeps a session and its locks alive while a task holds the GIL.
    """

    def __init__(self, address: Address, options: LinkOptions, *, is_direct: bool = True) -> None:
        self.address = address
        self.options = options
        self._is_direct = is_direct
        self.serves_tasks = False
        """Whether running tasks depend on the session, so that the client keeps reconnecting."""
        self._client: Client | None = None
        self._renewing = threading.Lock()

    def client(self) -> Client:
        """Return the shared client, replacing it if it has failed. It connects on first use."""
        client = self._client
        if client is not None and client.error is None:
            return client
        with self._renewing:
            client = self._client
            if client is not None and client.error is None:
                return client
            client = create_client(
                self.address,
                self.options,
                silence_grace=self.options.silence_grace,
                keeps_reconnecting=self._keeps_reconnecting,
            )
            client.leaves_at_once = self._is_direct
            self._client = client
            return client

    def _keeps_reconnecting(self, _disconnected_s: float) -> bool:
        if self.serves_tasks:  # only a client that has logged in reconnects
            proven_logins.add(self.address)
        return self.serves_tasks and not is_stopping()

    def reset_after_fork(self) -> None:
        """Drop the parent's client after a fork, and replace the lock, which may have been held."""
        self._renewing = threading.Lock()
        self._client = None


_links: dict[tuple[Address, LinkOptions, bool], SharedClient] = {}
_parents: list[Client] = []  # the parent's clients after a fork; never used or freed


def get_shared_client(
    address: Address, options: LinkOptions, *, is_direct: bool = True
) -> SharedClient:
    """Return the `SharedClient` for an address and options. Equal arguments return the same one."""
    link = SharedClient(address, options, is_direct=is_direct)
    return _links.setdefault((address, options, is_direct), link)


def address_of(url: str | None) -> Address:
    """Parse a result backend URL whose nodes are separated by `,` or by Kombu's `;`.

    Raises `ConfigError` if the URL is invalid.
    """
    said = [part for part in (url or "").split(";") if part.strip()]
    parts = [part for part in said if part.strip() not in (BARE, BARE_TLS)]
    local = f"{BARE_TLS}{urls.LOCAL}" if BARE_TLS in map(str.strip, said) else urls.LOCAL
    return urls.merge_urls(parts or [local])


def ssl_of_broker(conf: Any) -> object:
    """Return the application's `broker_use_ssl` if its broker is also RaftMQ, otherwise None.

    TLS settings for a different broker do not apply to this cluster.
    """
    broker = conf.get("broker_write_url") or conf.get("broker_url") or ""
    first = broker if isinstance(broker, str) else next(iter(broker), "")
    is_ours = str(first).lower().startswith((f"{urls.SCHEME}://", f"{TLS_SCHEME}://"))
    return conf.get("broker_use_ssl") if is_ours else None


def masked_url(address: Address, mask: str = "**") -> str:
    """Return a URL that lists all nodes, with the password masked and `ca_data` abbreviated."""
    masked = msgspec.structs.replace(address, password=address.password and mask)
    return abbreviate_ca_data(urls.render(masked, safe=mask))


def is_exiting() -> bool:
    """Return whether the process is exiting and closing its sessions.

    Background threads should then stop waiting and not log errors.
    """
    return _over


def is_background_thread_at_exit() -> bool:
    """Return whether the caller is a background thread of a process that is exiting."""
    return _over and threading.current_thread() is not threading.main_thread()


def _at_exit() -> None:
    global _over
    _over = True


_over = False
at_exit(_at_exit)  # registered after the client's exit function, so it runs first


def _after_fork() -> None:
    for link in _links.values():
        if link._client is not None:
            _parents.append(link._client)
        link.reset_after_fork()


after_fork(_after_fork)
