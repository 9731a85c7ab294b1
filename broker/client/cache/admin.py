"""Administrative interface for inspecting and flushing caches, available as `client.caches`."""

from collections.abc import Callable
from typing import Any

import msgspec

from broker.client.session.checks import (
    check_key,
    check_name,
    check_text,
)
from broker.errors import InvalidArgument
from broker.protocol import AnyOperation, CountCaches, FlushCache, Inspect, ShowCached
from broker.wire.cache import CachedView, CacheView, DirectoryView

Build = Callable[[int], AnyOperation]
Views = list[CacheView]
Directories = list[DirectoryView]


class Caches:
    """Inspects and flushes the caches in a virtual host. Available as `Client.caches`.

    Every method may raise the errors documented on `Client`. `timeout` is in seconds, and None
    selects the client's default.

    A cache exists as long as it has a key. These methods do not use local copies, and their results
    are at least as recent as the start of the call.
    """

    def __init__(self, call: Callable[[Build, float | None], Any]) -> None:
        """Store `call`, the function that sends a request and returns the response."""
        self._call = call

    def list(self, *, timeout: float | None = None) -> Views:
        """Return all caches with their key counts, sorted by name."""
        return msgspec.convert(self._call(CountCaches, timeout), Views)

    def count(self, cache: str, prefix: str = "", *, timeout: float | None = None) -> CacheView:
        """Count the keys in a cache that start with `prefix`.

        If the count is incomplete, the result's `cut` field is true.
        """
        _check_cache(cache, prefix)
        value = self._call(lambda seq: CountCaches(seq, cache, prefix), timeout)
        (view,) = msgspec.convert(value, Views)
        return view

    def show(self, key: str, cache: str, *, timeout: float | None = None) -> CachedView | None:
        """Return the state of a cached key, including its readers and waiters.

        The result lists up to 500 sessions that may have a copy of the key, and up to 500 waiters.
        Return None if the key has no value, no cached copies and no waiters.
        """
        _check_cache(cache)
        check_key("key", key)
        value = self._call(lambda seq: ShowCached(seq, cache, key), timeout)
        return None if value is None else msgspec.convert(value, CachedView)

    def homes(self, *, timeout: float | None = None) -> Directories:
        """Return, for each node, statistics on the cached copies that the node tracks.

        The statistics cover all virtual hosts.
        """
        return msgspec.convert(self._call(lambda seq: Inspect(seq, "caches"), timeout), Directories)

    def flush(self, cache: str, prefix: str = "", *, timeout: float | None = None) -> int:
        """Delete all keys that start with `prefix`, and return the number deleted.

        Once this returns, no client can read the old values. Unsent writes to a volatile cache are
        discarded too. After `DeadlineExceeded`, any number of the keys may have been deleted.
        """
        _check_cache(cache, prefix)
        return int(self._call(lambda seq: FlushCache(seq, cache, prefix), timeout))


def _check_cache(cache: str, prefix: str = "") -> None:
    check_name("cache", cache)
    if not cache:
        raise InvalidArgument("the cache name is empty")
    check_text("prefix", prefix)
