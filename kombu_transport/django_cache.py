"""A Django cache backend that stores its values in the cluster.

    CACHES = {
        "default": {
            "BACKEND": "kombu_transport.django_cache.RaftMQCache",
            "LOCATION": "raftmq://192.0.2.1,192.0.2.2,192.0.2.3//",
        }
    }

Django creates one backend instance per thread. All instances in a process share the same cached
copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from msgspec.structs import fields

import kombu_transport.require_broker  # noqa: F401
from broker.client import Cache
from broker.client.cache.calls import UNKNOWN
from broker.client.session.checks import KEY_BYTES_MAX, SECONDS_MAX, truncate_with_hash
from broker.errors import ConfigError, InvalidArgument, NotFound, PreconditionFailed
from kombu_transport.app.shared_caches import CacheLink, CacheOptions, cache_from_settings
from kombu_transport.contrib.django_lock import CacheLock
from kombu_transport.results.link import address_of

OPTIONS: Final = frozenset(
    {field.name for kind in (CacheLink, CacheOptions) for field in fields(kind)}
    | {"MAX_ENTRIES", "CULL_FREQUENCY"}  # standard Django options; ignored
)


class RaftMQCache(BaseCache):
    """An implementation of Django's cache API.

    Methods raise `broker.client.Client` errors if the cluster is unavailable. Incrementing a value
    that is not a number raises `TypeError`.

    All values except integers are pickled, so anyone with write access to the cluster can execute
    code in this process.
    """

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS") or {}
        url = location if isinstance(location, str) else ";".join(location)
        try:
            unknown = sorted(set(options) - OPTIONS)
            if unknown:
                known = ", ".join(sorted(OPTIONS))
                raise ConfigError(f"unknown option {unknown[0]!r}; the options are: {known}")
            cache = cache_from_settings(
                address_of(url), options, name="django", serializer="pickle"
            )
        except (ConfigError, InvalidArgument) as error:
            raise ImproperlyConfigured(f"CACHES: {error}") from error
        self.raftmq: Cache = cache
        """The underlying cache, which also has `get_or_compute`, `compare_and_set` and `stats`."""

    # --- single keys ----------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self.raftmq.get(self.key_of(key, version), default)

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        if ttl is None:
            self.raftmq.delete(name)
        else:
            self.raftmq.put(name, value, ttl)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        if ttl is None:
            return self.raftmq.look(name) is None
        return self.raftmq.add(name, value, ttl)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        return self.raftmq.delete(name) if ttl is None else self.raftmq.touch(name, ttl)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.raftmq.delete(self.key_of(key, version))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Increment a value atomically and return the new value."""
        try:
            return self.raftmq.incr(self.key_of(key, version), delta, initial=None)
        except NotFound:
            raise ValueError(f"Key {key!r} not found") from None
        except PreconditionFailed as error:
            raise TypeError(f"Key {key!r}: {error}") from None

    # --- multiple keys --------------------------------------------------------------------

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self.key_of(key, version): key for key in keys}
        return {names[name]: value for name, value in self.raftmq.get_many(names).items()}

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        values = {self.key_of(key, version): value for key, value in data.items()}
        ttl = self.ttl_of(timeout)
        if ttl is None:
            self.raftmq.delete_many(values)
        else:
            self.raftmq.put_many(values, ttl)
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.raftmq.delete_many([self.key_of(key, version) for key in keys])

    def clear(self) -> None:
        """Delete every key in the cache, regardless of prefix and version."""
        self.raftmq.flush()

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: Any = None,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        **_: Any,
    ) -> CacheLock:
        """Return a django-redis compatible lock, shared by all processes that use this cache.

        The lock is independent of any value stored under `key`. See `CacheLock` for details.

        Args:
            timeout: Seconds after which the lock is released automatically, or None for never.
            sleep: Ignored, as are any additional keyword arguments.
            blocking: Whether acquiring waits for a busy lock.
            blocking_timeout: Seconds to wait for the lock, or None to wait indefinitely.
        """
        return CacheLock(
            self.raftmq.client,
            self.key_of(key, version),
            f"django-cache/{self.raftmq.name}",
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            timeout=timeout,
        )

    # --- async methods that Django would run in several steps or in a thread ----------------

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        value = self.raftmq.held(self.key_of(key, version), default)
        return await super().aget(key, default, version) if value is UNKNOWN else value

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    # --- key names and TTLs -----------------------------------------------------------------

    def key_of(self, key: Any, version: int | None) -> str:
        """Return the cluster key for a cache key, truncating a long key and appending a hash."""
        return truncate_with_hash(self.make_and_validate_key(key, version), KEY_BYTES_MAX)

    def ttl_of(self, timeout: Any) -> float | None:
        """Convert a Django timeout to a TTL in seconds: 0 for no expiry, None if already expired.

        The TTL is capped at the cluster's maximum of 34 years.
        """
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return 0.0
        return min(float(timeout), SECONDS_MAX) if timeout > 0 else None
