"""The asyncio interface to the distributed cache.

    prices = AsyncCache(client.cache("prices"))
    value = await prices.get("a")

A read that hits a valid local copy returns without suspending. Cached copies belong to the session
of the `Client`, which threads may use concurrently.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from copy import copy
from typing import Any

from broker.client.aio import ASYNC_WAITS, AsyncLocks
from broker.client.cache.cache import Cache, CacheStats
from broker.client.cache.calls import UNKNOWN, WAIT
from broker.client.cache.copies import CachedData
from broker.client.cache.memoized import BaseMemoized, CallKeys, Key
from broker.client.cache.plans import Plan
from broker.client.session.checks import check_key, checked_seconds, checked_wait, signature_of

__all__ = ["AsyncCache", "AsyncMemoized"]


class AsyncCache:
    """The asyncio version of `Cache`.

    If a task is canceled during a write, the write may or may not take effect.
    """

    def __init__(self, cache: Cache) -> None:
        self.name = cache.name
        self._cache, self._locks = copy(cache), AsyncLocks(cache.client)
        self._cache.waits = ASYNC_WAITS

    # --- reading --------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> Any:
        """Return the value of `key`, or `default` if it is missing. See `Cache.get`."""
        value = self._cache.held(key, default)
        if value is not UNKNOWN:
            return value
        return await self._cache.read_value(key, default, timeout)

    async def get_many(
        self, keys: Iterable[str], *, timeout: float | None = None
    ) -> dict[str, Any]:
        """Return a dict that maps each existing key to its value. See `Cache.get_many`."""
        return await self._cache.read_values(keys, timeout)

    async def look(self, key: str, *, timeout: float | None = None) -> tuple[Any, int] | None:
        """Return the value and version of `key`, or None if it is missing. See `Cache.look`."""
        return await self._cache.read_versioned(key, timeout)

    async def find(
        self, keys: Iterable[str], timeout: float | None = None
    ) -> dict[str, CachedData]:
        """Return the serialized cache entries for `keys`. See `Cache.find`."""
        return await self._cache.read_entries(keys, timeout)

    # --- writing --------------------------------------------------------------------------

    async def put(
        self, key: str, value: Any, ttl: float = 0.0, *, timeout: float | None = None
    ) -> int:
        """Store a value and return its version. See `Cache.put`."""
        return await self._run(self._cache.plans.put_one(key, value, ttl), timeout)

    async def put_many(
        self, values: Mapping[str, Any], ttl: float = 0.0, *, timeout: float | None = None
    ) -> None:
        """Store several values. See `Cache.put_many`."""
        await self._run(self._cache.plans.put(values, ttl), timeout)

    async def add(
        self, key: str, value: Any, ttl: float = 0.0, *, timeout: float | None = None
    ) -> bool:
        """Store a value only if the key does not exist. See `Cache.add`."""
        return await self._run(self._cache.plans.put_if(key, value, 0, ttl), timeout)

    async def compare_and_set(
        self, key: str, value: Any, version: int, ttl: float = 0.0, *, timeout: float | None = None
    ) -> bool:
        """Store a value only if the key is still at `version`. See `Cache.compare_and_set`."""
        return await self._run(self._cache.plans.put_if(key, value, version, ttl), timeout)

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete a key and return whether it existed. See `Cache.delete`."""
        check_key("key", key)
        return await self.delete_many((key,), timeout=timeout) > 0

    async def delete_many(self, keys: Iterable[str], *, timeout: float | None = None) -> int:
        """Delete several keys and return how many existed. See `Cache.delete_many`."""
        return await self._run(self._cache.plans.delete(keys), timeout)

    @signature_of(Cache.incr)
    async def incr(self, *args: Any, timeout: float | None = None, **options: Any) -> int:
        """Increment a counter and return its new value. See `Cache.incr`."""
        return await self._run(self._cache.plans.add(*args, **options), timeout)

    async def touch(self, key: str, ttl: float, *, timeout: float | None = None) -> bool:
        """Set a new time to live for a key. See `Cache.touch`."""
        return await self._run(self._cache.plans.touch(key, ttl), timeout)

    async def flush(self, prefix: str = "", *, timeout: float | None = None) -> int:
        """Delete all keys that start with `prefix`. See `Cache.flush`."""
        return await self._run(self._cache.plans.flush(prefix), timeout)

    # --- computing ------------------------------------------------------------------------

    async def get_or_compute[T](
        self,
        key: str,
        function: Callable[[], Awaitable[T]],
        ttl: float = 0.0,
        *,
        wait: float | None = WAIT,
        timeout: float | None = None,
    ) -> T:
        """Return the cached value, computing it on a miss. See `Cache.get_or_compute`.

        Here `function` must return an awaitable, such as a coroutine.
        """
        value: T = await self._cache.read_or_compute(
            self._locks, key, function, ttl, wait=wait, timeout=timeout
        )
        return value

    def memoize[**P, T](
        self, ttl: float = 0.0, *, key: Key = None, name: str = "", wait: float | None = WAIT
    ) -> Callable[[Callable[P, Awaitable[T]]], AsyncMemoized[P, T]]:
        """Return a decorator that caches the results of a coroutine function.

        See `Cache.memoize`. The decorated function's `forget` method must be awaited.
        """
        ttl = checked_seconds("ttl", ttl, 0.0)
        wait = checked_wait(wait)
        return lambda function: AsyncMemoized(
            self, function, ttl, wait, CallKeys(function, key, name, self._cache._scope)
        )

    def stats(self) -> CacheStats:
        """Return this process's statistics for the cache. See `Cache.stats`."""
        return self._cache.stats()

    async def _run[T](self, plan: Plan[T], timeout: float | None) -> T:
        return await self._cache.execute_plan(plan, timeout)


class AsyncMemoized[**P, T](BaseMemoized[P, Awaitable[T], Coroutine[Any, Any, bool]]):
    """A coroutine function whose results are cached, created by `AsyncCache.memoize`."""

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T:
        key = await self._keys.async_key_for(*args, **kwargs)
        value: T = await self._cache.get_or_compute(
            key, lambda: self._function(*args, **kwargs), self._ttl, wait=self._wait
        )
        return value

    async def forget(self, /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Delete the cached result for these arguments. See `Memoized.forget`."""
        return bool(await self._cache.delete(await self._keys.async_key_for(*args, **kwargs)))
