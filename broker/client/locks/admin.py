"""Administrative interface for inspecting and breaking locks, available as `client.locks`."""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from broker.client.session.checks import check_text
from broker.protocol import AnyOperation, BreakLock, ListLocks, ListWaits, ShowLock
from broker.wire.locks import LOCKS_MAX, Broken, LockPage, LockView, Waits
from broker.wire.secret_locks import displayed_name

Build = Callable[[int], AnyOperation]


class Locks:
    """Inspects and breaks the locks in a virtual host. Available as `Client.locks`.

    Every method may raise the errors documented on `Client`. `timeout` is in seconds, and None
    selects the client's default.

    A lock is listed while it has holders or waiters, and while its `delay` blocks it after a lease
    expired. Results are at least as recent as the start of the call.
    """

    def __init__(self, call: Callable[[Build, float | None], Any]) -> None:
        """Store `call`, the function that sends a request and returns the response."""
        self._call = call

    def list(
        self,
        domain: str | None = None,
        prefix: str = "",
        *,
        waiting: bool = False,
        after: tuple[str, str] | None = None,
        limit: int = 100,
        timeout: float | None = None,
    ) -> LockPage:
        """Return a page of locks sorted by domain and name, with their first holders and waiters.

        Args:
            domain: Match only this domain, or all domains if None.
            prefix: Match only names with this prefix.
            waiting: Match only locks that have waiters.
            after: The `next` cursor of the previous page. A page can be empty without being the
                last.
            limit: Maximum number of locks, from 1 to 1,000.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        check_text("prefix", prefix)
        if domain is not None:
            check_text("domain", domain)
        value = self._call(
            lambda seq: ListLocks(seq, domain, prefix, waiting, after, limit), timeout
        )
        return msgspec.convert(value, LockPage)

    def all(
        self, domain: str | None = None, prefix: str = "", *, waiting: bool = False
    ) -> Iterator[LockView]:
        """Iterate over all matching locks, fetching pages as needed.

        A lock that exists throughout the iteration appears exactly once, and any other lock at most
        once.
        """
        after = None
        while True:
            page = self.list(domain, prefix, waiting=waiting, after=after, limit=LOCKS_MAX)
            yield from page.locks
            after = page.next
            if after is None:
                return

    def show(self, name: str, domain: str = "", *, timeout: float | None = None) -> LockView | None:
        """Return a lock with up to 500 holders and 500 waiters, or None if it is not in use."""
        check_text("name", name)
        check_text("domain", domain)
        value = self._call(lambda seq: ShowLock(seq, domain, name), timeout)
        return None if value is None else msgspec.convert(value, LockView)

    def waits(self, domain: str | None = None, *, timeout: float | None = None) -> Waits:
        """Return the wait-for graph and recent deadlocks, newest first.

        A `domain` of None covers all domains. Each waiter has an edge to every holder that blocks
        it, and to the nearest earlier waiter that blocks it. `cut` is set in the result if the
        graph was truncated.
        """
        if domain is not None:
            check_text("domain", domain)
        value = self._call(lambda seq: ListWaits(seq, domain), timeout)
        return msgspec.convert(value, Waits)

    def break_(
        self, name: str, domain: str = "", *, token: int = 0, timeout: float | None = None
    ) -> int:
        """Forcibly release a lock and return the number of holders removed.

        The holders are notified and the next waiter is granted the lock. A resource that checks
        fencing tokens rejects the former holders. Without such a check, the old and new holders may
        briefly run concurrently.

        Args:
            name: The lock name.
            domain: The lock's domain.
            token: Remove only the holder with this fencing token. 0 removes all holders and also
                cancels any delay that follows an expired lease.
        """
        check_text("name", name)
        check_text("domain", domain)
        return int(self._call(lambda seq: BreakLock(seq, domain, name, token), timeout))

    def break_seen(self, seen: LockView, token: int = 0, *, timeout: float | None = None) -> Broken:
        """Forcibly take a lock from the holders listed in `seen`, an earlier view of the lock.

        Holders that have acquired the lock since then keep it. A nonzero `token` removes only the
        holder with that fencing token. Without a token, if `seen` lists only some of the holders,
        all current holders are removed.
        """
        name, domain, is_secret = seen.name, seen.domain, displayed_name(seen) != seen.name

        def release(held: int = 0) -> int:
            return int(
                self._call(lambda seq: BreakLock(seq, domain, name, held, is_secret), timeout)
            )

        if not token and seen.held > len(seen.holders):
            freed = release()
            return Broken(freed=freed, holders=seen.holders)
        if not seen.held and seen.free_at_ms is not None:
            release()
            return Broken(freed=0, holders=[])
        broken = [
            holder
            for holder in seen.holders
            if token in (0, holder.token) and release(holder.token)
        ]
        return Broken(freed=len(broken), holders=broken)
