"""A pool of cluster clients for HTTP handlers, with one client per user and virtual host.

Clients are created on first use.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple
from urllib.parse import quote

from aiohttp import web

from broker.client import Client
from broker.client.session.login import LoginData
from broker.core.metadata.users import role_in
from broker.core.sessions.logins import OWN_KEY
from broker.http.responses import error, response
from broker.wire.access import ALL_VHOSTS, NODE, SECRET_CLIENT, SUMMARY_CLIENT, Role

CLIENTS_MAX: Final = 32
"""Maximum pool size. Beyond it, the least recently used idle client is closed."""

CONCURRENT_MAX: Final = 4
"""Maximum number of requests handled in threads concurrently. Further requests wait."""

WAITING_MAX: Final = 60
"""Maximum number of waiting requests. Further requests are rejected with 503."""

ANSWER_S: Final = 10.0
GRACE_S: Final = 5.0
"""Session grace period in seconds. If this node fails, messages taken over HTTP are requeued after
this time.
"""


class RequestUser(NamedTuple):
    """The authenticated user of an HTTP request."""

    user: str
    grants: Mapping[str, int]  #: `Role` by virtual host, or `*` for all
    reader: str = ""
    """The account to read data as, if the user may see only a summary of it. Usually empty."""

    def role(self, vhost: str) -> Role:
        """Return the user's role in `vhost`, or across all virtual hosts if it is `*`."""
        return role_in(self.grants, vhost)

    def vhost_with_role(self, role: Role) -> str:
        """Return a virtual host in which the user has at least `role`.

        `/` is preferred, and is also returned if no virtual host qualifies.
        """
        if self.role("/") >= role:
            return "/"
        return next((vhost for vhost, has in self.grants.items() if has >= role), "/")

    @property
    def visible_vhosts(self) -> frozenset[str]:
        """The virtual hosts whose names and statistics the user may see; `*` means all."""
        return frozenset((ALL_VHOSTS,) if ALL_VHOSTS in self.grants else self.grants)

    @property
    def readable_vhosts(self) -> frozenset[str]:
        """The virtual hosts whose error messages the user may see; `*` means all."""
        return frozenset(vhost for vhost, role in self.grants.items() if role >= Role.APP)


ANONYMOUS_ADMIN: Final = RequestUser("", {ALL_VHOSTS: Role.ADMIN})
"""The anonymous admin that all requests run as while security is off."""


class UserClient(Client):
    """A cluster client that acts on behalf of an HTTP user."""

    def __init__(self, url: str, asker: RequestUser, own_key: bytes) -> None:
        """Create the client. A non-empty `own_key` lets it log in without a password."""
        name = SECRET_CLIENT if asker.user == NODE else "http"
        super().__init__(
            url, name=SUMMARY_CLIENT if asker.reader else name, timeout=ANSWER_S, grace=GRACE_S
        )
        self.asker = asker
        self.holding = 0  #: active requests, plus messages and locks held by HTTP clients
        self.in_clear = self.address.nodes[
            0
        ]  # no TLS, because the connection never leaves this machine
        if own_key:
            data = LoginData(asker.reader or asker.user or NODE, {OWN_KEY: own_key})
            self.login = lambda: data


def own_url(address: str, ca: str | None, vhost: str) -> str:
    """Return the node's own client URL for a percent-encoded virtual host. See `start_web`."""
    scheme, query = ("raftmq", "") if ca is None else ("raftmqs", f"?ca={quote(ca)}" if ca else "")
    return f"{scheme}://{address}/{vhost}{query}"


class ClientPool:
    """A pool of cluster clients, keyed by virtual host and user."""

    def __init__(self, url_of: Callable[[str], str], own_key: bytes = b"") -> None:
        """Create an empty pool.

        Args:
            url_of: Returns this node's client URL for a virtual host.
            own_key: Key that lets the node's internal clients log in as any user.
        """
        self._url_of, self._own_key = url_of, own_key
        self._clients: dict[tuple[str, str, str], UserClient] = {}
        """Clients by (virtual host, user, reader), least recently used first."""
        self._slots = asyncio.Semaphore(CONCURRENT_MAX)
        self._pending = 0

    def vhosts(self) -> list[str]:
        """Return the virtual hosts that have a client in the pool."""
        return [vhost for vhost, *_ in self._clients]

    async def run_in_thread(
        self, vhost: str, look: Callable[[UserClient], object], asker: RequestUser = ANONYMOUS_ADMIN
    ) -> web.Response:
        """Call `look` with a cluster client in a thread, and return its result as a response."""
        if self._pending >= CONCURRENT_MAX + WAITING_MAX:
            return error(503, f"too many pending requests ({self._pending}); try again later")
        self._pending += 1
        try:
            with self._borrow(vhost, asker) as client:
                async with self._slots:
                    return await asyncio.to_thread(lambda: response(look(client)))
        finally:
            self._pending -= 1

    async def run_on_loop(
        self,
        vhost: str,
        look: Callable[[UserClient], Awaitable[object]],
        asker: RequestUser = ANONYMOUS_ADMIN,
    ) -> web.Response:
        """Await `look` with a cluster client on the event loop and return the response.

        `look` may wait for a long time, but must not use much CPU.
        """
        with self._borrow(vhost, asker) as client:
            return response(await look(client))

    @contextmanager
    def _borrow(self, vhost: str, asker: RequestUser) -> Iterator[UserClient]:
        """Yield a client for one request, and keep it from being evicted until the request ends."""
        client = self.client(vhost, asker)
        client.holding += 1
        try:
            yield client
        finally:
            client.holding -= 1

    async def close(self, app: web.Application) -> None:
        """Discard all clients when the application shuts down."""
        # The node no longer processes close requests, so the sessions expire after their grace
        # period.
        for client in self._clients.values():
            client.collect()
        self._clients.clear()

    def client(self, vhost: str, asker: RequestUser = ANONYMOUS_ADMIN) -> UserClient:
        """Return the client for a user and virtual host. Must be called on the event loop.

        A role change does not replace the client, because its session may hold messages and locks
        for HTTP clients. If the user loses access to the virtual host, the node closes the session.
        """
        place = vhost, asker.user, asker.reader
        client = self._clients.pop(place, None)
        if client is None or client.error is not None:
            idle = [place for place, each in self._clients.items() if not each.holding]
            if len(self._clients) >= CLIENTS_MAX and idle:
                self._clients.pop(idle[0]).collect()
            client = UserClient(self._url_of(quote(vhost, safe="")), asker, self._own_key)
        client.asker = asker
        self._clients[place] = client
        return client
