"""The lock that `cache.lock()` of `kombu_transport.django_cache` returns.

It has the methods of the locks of django-redis, so that programs need not change:

    free --acquire--> held --release--> free
                       |---timeout--> free; `check` and `release` raise `LockLost`
                       `---its process died--> free some seconds later, even before the timeout

In the cluster the lock has no time limit. The client renews it, and releases it after the timeout.
`check` returns a fencing token, with which other services can refuse a holder that has lost the
lock and still works.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from threading import TIMEOUT_MAX, Timer
from typing import Any, Final

from broker.client import Client, Lock
from broker.errors import LockLost, LockTimeout

OWNERS: Final = 1 << 31
"""A client accepts owner numbers of locks below this."""

_owners: Iterator[int] = itertools.count()


class Limit:
    """The time limit of one hold of a lock. It never releases a later hold of the same lock."""

    def __init__(self, hold: Lock, seconds: float) -> None:
        """hold: a `Lock` object for this hold only."""
        self._hold, self._token = hold, hold.token
        self._ends = time.monotonic() + seconds
        self._timer = self._started()

    @property
    def is_over(self) -> bool:
        """Whether the time is over. The lock may still have to be released."""
        return time.monotonic() >= self._ends

    def move(self, seconds: float, *, from_now: bool) -> None:
        """Set another end: `seconds` after the present end, or with `from_now` after now."""
        self._timer.cancel()
        self._ends = seconds + (time.monotonic() if from_now else self._ends)
        self._timer = self._started()

    def drop(self) -> None:
        """Forget the limit, because the owner releases the lock."""
        self._timer.cancel()

    def end(self) -> None:
        """Release the hold now, if it is not released."""
        self._timer.cancel()
        self._hold.abandon()

    def lost(self) -> LockLost:
        """Release the hold, and return the error for its owner."""
        self.end()
        name, domain = self._hold.name, self._hold.domain
        text = f"the lock {name!r} was released after its timeout: others may hold it now"
        return LockLost(text, name=name, domain=domain, token=self._token)

    def _started(self) -> Timer:
        seconds = min(max(0.0, self._ends - time.monotonic()), TIMEOUT_MAX)
        timer = Timer(seconds, self._hold.abandon)
        timer.daemon = True
        timer.start()
        return timer


class CacheLock:
    """A lock for all processes that use a cache. Each object is an owner of its own. So if a thread
    holds the lock with one object, it has to wait for it with another object."""

    def __init__(
        self,
        client: Client,
        name: str,
        domain: str,
        *,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """blocking, blocking_timeout: defaults for `acquire`. timeout: seconds after which the lock
        is released; None or 0: no limit."""
        self.name = name
        self._client, self._domain = client, domain
        self._blocking, self._blocking_timeout = blocking, blocking_timeout
        self._timeout = timeout
        self._limit: Limit | None = None
        self._lock: Lock = client.lock(
            name, domain=domain, owner=next(_owners) % OWNERS, confirm=True
        )

    def acquire(
        self,
        sleep: Any = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
    ) -> bool:
        """Acquire the lock. Return False if it is taken.

        blocking_timeout: seconds to wait; None waits without a limit. sleep: has no effect, because
        the cluster reports when the lock is free.
        """
        if self.owned():
            return False  # as with Redis, the same object cannot acquire it twice
        blocking = self._blocking if blocking is None else blocking
        wait = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        if self._limit is not None:  # the last hold was not released, but lost
            self._limit.end()
            self._limit = None
        try:
            self._lock.acquire(wait=wait if blocking else 0)
        except LockTimeout:
            return False
        hold = self._lock.latest() if self._timeout else None
        if hold is not None and self._timeout:
            self._limit = Limit(hold, self._timeout)
        return True

    def release(self) -> None:
        """Release the lock. Raise `LockLost` if it was lost before, and `NotHolder` if it was not
        acquired."""
        if (lost := self._over()) is not None:
            raise lost
        self._lock.release()

    def check(self) -> int:
        """Return the lock's fencing token. Raise `LockLost` if another process may have the lock.

        This sends no request, so call it before each change outside of this process."""
        if self._limit is not None and self._limit.is_over:
            raise self._limit.lost()
        return self._lock.check()

    def extend(self, additional_time: float | None = None, replace_ttl: bool = False) -> bool:
        """Extend the timeout by `additional_time` seconds. With `replace_ttl`, let it end that many
        seconds from now. Return True, or raise as `check`."""
        self.check()
        if self._limit is not None and additional_time is not None:
            self._limit.move(additional_time, from_now=replace_ttl)
        return True

    def owned(self) -> bool:
        """Whether this object holds the lock."""
        return self._lock.held and not (self._limit is not None and self._limit.is_over)

    def locked(self) -> bool:
        """Whether anybody holds the lock."""
        seen = self._client.locks.show(self.name, self._domain)
        return seen is not None and seen.held > 0

    def __enter__(self) -> CacheLock:
        """Acquire the lock. Raise `LockTimeout` if it is taken."""
        if not self.acquire():
            raise LockTimeout(f"the lock {self.name!r} is taken")
        return self

    def __exit__(self, *error: object) -> None:
        """Release the lock. Raise `LockLost` if it was lost before."""
        if (lost := self._over()) is None:
            self._lock.__exit__(*error)  # type: ignore[arg-type]
        elif error[1] is None:
            raise lost

    def _over(self) -> LockLost | None:
        """Remove the time limit. If the time was over, release the lock and return the error."""
        limit, self._limit = self._limit, None
        if limit is None:
            return None
        limit.drop()
        return limit.lost() if limit.is_over else None
