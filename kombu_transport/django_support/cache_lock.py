"""The lock returned by `cache.lock()` in `kombu_transport.django_cache`.

It has the same methods as a django-redis lock, so existing code keeps working. When its timeout
expires, the lock is released, and `check` and `release` raise `LockLost`. If its holder crashes,
the lock is released within seconds, regardless of the timeout.

The cluster does not enforce the timeout. The client renews the lease and releases the lock when the
timeout expires. `check` returns a fencing token, which lets other services reject writes from a
holder that has lost the lock but is still running.
"""

import itertools
import time
from collections.abc import Iterator
from threading import TIMEOUT_MAX, Timer
from typing import Any, Final

from broker.client import Client, Lock
from broker.errors import LockLost, LockTimeout
from broker.system.background import start_timer

OWNERS: Final = 1 << 31
"""Exclusive upper bound for lock owner numbers."""

_owners: Iterator[int] = itertools.count()


class LockExpiry:
    """A timer that releases a lock after its timeout. It never affects a later acquisition."""

    def __init__(self, hold: Lock, seconds: float) -> None:
        """Start the timer.

        `hold` must come from `Lock.latest`, so that it refers to one specific acquisition.
        """
        self._hold, self._token = hold, hold.token
        self._ends = time.monotonic() + seconds
        self._timer = self._start_timer()

    @property
    def has_expired(self) -> bool:
        """Whether the timeout has expired. The lock may not have been released yet."""
        return time.monotonic() >= self._ends

    def extend(self, seconds: float, *, from_now: bool) -> None:
        """Add `seconds` to the timeout or, with `from_now`, restart it with that duration."""
        self._timer.cancel()
        self._ends = seconds + (time.monotonic() if from_now else self._ends)
        self._timer = self._start_timer()

    def cancel(self) -> None:
        """Cancel the timer, because the owner is releasing the lock."""
        self._timer.cancel()

    def release(self) -> None:
        """Cancel the timer and release the lock if it is still held."""
        self._timer.cancel()
        self._hold.abandon()

    def release_as_lost(self) -> LockLost:
        """Release the lock and return the `LockLost` error to raise to its owner."""
        self.release()
        name, domain = self._hold.name, self._hold.domain
        text = f"the lock {name!r} timed out and was released; another process may now hold it"
        return LockLost(text, name=name, domain=domain, token=self._token)

    def _start_timer(self) -> Timer:
        seconds = min(max(0.0, self._ends - time.monotonic()), TIMEOUT_MAX)
        return start_timer(seconds, self._hold.abandon, "raftmq-lock-timeout")


class CacheLock:
    """A lock shared by all processes that use a cache.

    Each instance is a separate owner, so two instances exclude each other even in one thread.
    """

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
        """Create the lock without acquiring it.

        Args:
            blocking: Default for `acquire`.
            blocking_timeout: Default for `acquire`.
            timeout: Seconds after which the lock is released automatically. None or 0 means
                no timeout.
        """
        self.name = name
        self._client, self._domain = client, domain
        self._blocking, self._blocking_timeout = blocking, blocking_timeout
        self._timeout = timeout
        self._limit: LockExpiry | None = None
        self._lock: Lock = client.lock(
            name, domain=domain, owner=next(_owners) % OWNERS, confirm=True
        )

    def acquire(
        self,
        sleep: Any = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
    ) -> bool:
        """Acquire the lock and return whether that succeeded.

        Args:
            sleep: Ignored, because the cluster notifies waiters when the lock is free.
            blocking: Whether to wait for a busy lock.
            blocking_timeout: Seconds to wait. None uses the constructor's value, which by
                default is unlimited.
        """
        if self.owned():
            return False  # like a Redis lock, this one is not reentrant
        blocking = self._blocking if blocking is None else blocking
        wait = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        if self._limit is not None:  # the previous acquisition was lost rather than released
            self._limit.release()
            self._limit = None
        try:
            self._lock.acquire(wait=wait if blocking else 0)
        except LockTimeout:
            return False
        hold = self._lock.latest() if self._timeout else None
        if hold is not None and self._timeout:
            self._limit = LockExpiry(hold, self._timeout)
        return True

    def release(self) -> None:
        """Release the lock. Raises `LockLost` if it was lost, or `NotHolder` if never acquired."""
        if (lost := self._cancel_timeout()) is not None:
            raise lost
        self._lock.release()

    def check(self) -> int:
        """Return the fencing token, or raise `LockLost` if the lock may no longer be held.

        The check makes no network call. Call it before each external side effect.
        """
        if self._limit is not None and self._limit.has_expired:
            raise self._limit.release_as_lost()
        return self._lock.check()

    def extend(self, additional_time: float | None = None, replace_ttl: bool = False) -> bool:
        """Add `additional_time` seconds to the timeout and return True.

        With `replace_ttl`, the lock instead expires `additional_time` seconds from now. Raises the
        same errors as `check`.
        """
        self.check()
        if self._limit is not None and additional_time is not None:
            self._limit.extend(additional_time, from_now=replace_ttl)
        return True

    def owned(self) -> bool:
        """Return whether this instance holds the lock."""
        return self._lock.held and not (self._limit is not None and self._limit.has_expired)

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        seen = self._client.locks.show(self.name, self._domain)
        return seen is not None and seen.held > 0

    def __enter__(self) -> CacheLock:
        """Acquire the lock, or raise `LockTimeout` if it is busy."""
        if not self.acquire():
            raise LockTimeout(f"the lock {self.name!r} is already held")
        return self

    def __exit__(self, *error: object) -> None:
        """Release the lock, or raise `LockLost` if it was lost while held."""
        if (lost := self._cancel_timeout()) is None:
            self._lock.__exit__(*error)  # type: ignore[arg-type]
        elif error[1] is None:
            raise lost

    def _cancel_timeout(self) -> LockLost | None:
        """Cancel the timeout. If it had expired, release the lock and return the error to raise."""
        limit, self._limit = self._limit, None
        if limit is None:
            return None
        limit.cancel()
        return limit.release_as_lost() if limit.has_expired else None
