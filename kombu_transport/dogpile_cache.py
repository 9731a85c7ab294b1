"""A dogpile.cache backend that stores its values in the cluster.

    region = make_region().configure(
        "raftmq", expiration_time=300, arguments={"url": "raftmq://192.0.2.1,192.0.2.2//"}
    )

A region holds a cluster lock while it computes a value, so only one process does the work.
"""

import itertools
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from dogpile.cache import CacheRegion
from dogpile.cache.api import NO_VALUE, BytesBackend, CacheMutex, SerializedReturnType
from dogpile.cache.region import RegionInvalidationStrategy

import kombu_transport.require_broker  # noqa: F401
from broker.client import Cache, Lock
from broker.client.cache.calls import compute_lock_arguments
from broker.client.session.checks import KEY_BYTES_MAX, truncate_with_hash
from broker.errors import ConfigError, LockError, LockTimeout, Unavailable
from kombu_transport.config.options import parse_struct
from kombu_transport.runtime.link import address_of
from kombu_transport.runtime.shared_caches import OPTION_NAMES, cache_from_settings, put_or_evict

logger = logging.getLogger(__name__)

OWNERS: Final = 1 << 31
"""Exclusive upper bound for lock owner numbers."""

_owners = itertools.count()


class BackendOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Backend options in `arguments`, in addition to the connection and cache options."""

    url: str = ""
    """Cluster URL, in the same format as a broker URL."""

    ttl: float = 0.0
    """Seconds until the cluster deletes a value, or 0 for never. Set it higher than the region's
    `expiration_time`, because the region keeps serving an expired value while one process
    recomputes it.
    """

    distributed_lock: bool = True
    """Whether the lock for computing a value is cluster-wide rather than per process."""


class RaftMQBackend(BytesBackend):
    """The backend created by `region.configure("raftmq", arguments={...})`.

    Regions with the same `name` argument (by default "dogpile") share their keys. An invalid
    argument raises `ConfigError`.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self.options = parse_struct(arguments, BackendOptions)
        address = address_of(self.options.url)
        if (
            arguments.get("db") not in (None, 0, "0")
            and "name" not in arguments
            and address.vhost == "/"
        ):
            raise ConfigError(
                "Redis's argument 'db' does not separate regions here; replace it with 'name', or "
                "with a virtual host in 'url'"
            )
        known = {*OPTION_NAMES, *BackendOptions.__struct_fields__, "ssl"}
        for name in sorted(set(arguments) - known):
            hint = "; use 'ttl'" if name == "redis_expiration_time" else ""
            logger.warning("the raftmq cache backend ignores the argument %r%s", name, hint)
        said = {**arguments, "serializer": "bytes"}
        self.cache: Cache = cache_from_settings(address, said, name="dogpile")

    def get_mutex(self, key: str) -> CacheMutex | None:
        return Mutex(self.cache, key) if self.options.distributed_lock else None

    def get_serialized(self, key: str) -> SerializedReturnType:
        found: SerializedReturnType = self.cache.get(key_of(key), NO_VALUE)
        return found

    def get_serialized_multi(self, keys: Iterable[str]) -> Sequence[SerializedReturnType]:
        names = [key_of(key) for key in keys]
        found = self.cache.get_many(names)
        return [found.get(name, NO_VALUE) for name in names]

    def set_serialized(self, key: str, value: bytes) -> None:
        put_or_evict(self.cache, {key_of(key): value}, self.options.ttl)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        values = {key_of(key): value for key, value in mapping.items()}
        put_or_evict(self.cache, values, self.options.ttl)

    def delete(self, key: str) -> None:
        self.cache.delete(key_of(key))

    def delete_multi(self, keys: Iterable[str]) -> None:
        self.cache.delete_many([key_of(key) for key in keys])


def key_of(key: str) -> str:
    """Return the cluster key for a region key, truncating a long key and appending a hash."""
    return truncate_with_hash(key, KEY_BYTES_MAX)


class Mutex(CacheMutex):
    """A non-reentrant lock that guards the computation of one key's value.

    Any thread may release it, because dogpile.cache can hand it to a background thread.
    """

    def __init__(self, cache: Cache, key: str) -> None:
        self._client, self._lock = cache.client, compute_lock_arguments(cache.name, key)
        self._held: Lock | None = None

    def acquire(self, wait: bool = True) -> bool:
        """Acquire the lock and return whether that succeeded. With `wait`, block indefinitely."""
        lock = self._client.lock(**self._lock, owner=next(_owners) % OWNERS, confirm=True)
        try:
            lock.acquire(wait=None if wait else 0)
        except LockTimeout:
            return False
        self._held = lock
        return True

    def release(self) -> None:
        """Release the lock. Never raises.

        Losing the lock is harmless: two processes may compute the value, and both are valid.
        """
        lock, self._held = self._held, None
        if lock is not None:
            with suppress(LockError, Unavailable):
                lock.release()

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        seen = self._client.locks.show(self._lock["name"], self._lock["domain"])
        return seen is not None and seen.held > 0


class SharedInvalidation(RegionInvalidationStrategy):
    """An invalidation strategy that applies `region.invalidate()` to all processes.

    By default, dogpile.cache invalidates a region only in the calling process.

        region.configure("raftmq", ..., region_invalidator=SharedInvalidation(region))

    Values are invalidated by comparing timestamps, so the machines' clocks must be synchronized.
    Regions that share a cache need distinct names.
    """

    def __init__(self, region: CacheRegion) -> None:
        self._region = region
        self._key = key_of(f"invalidated region {region.name or ''}")

    def invalidate(self, hard: bool = True) -> None:
        self._cache().put(self._key, f"{'hard' if hard else 'soft'} {time.time()!r}".encode())

    def is_invalidated(self, timestamp: float) -> bool:
        return timestamp < self._last()[1]

    def was_hard_invalidated(self) -> bool:
        return self._last()[0] == "hard"

    def was_soft_invalidated(self) -> bool:
        return self._last()[0] == "soft"

    def is_hard_invalidated(self, timestamp: float) -> bool:
        kind, at = self._last()
        return kind == "hard" and timestamp < at

    def is_soft_invalidated(self, timestamp: float) -> bool:
        kind, at = self._last()
        return kind == "soft" and timestamp < at

    def _last(self) -> tuple[str, float]:
        """Return the kind ("hard" or "soft") and timestamp of the last invalidation."""
        said: bytes = self._cache().get(self._key, b" 0")
        kind, _, at = said.decode().partition(" ")
        return kind, float(at)

    def _cache(self) -> Cache:
        backend = self._region.actual_backend
        if not isinstance(backend, RaftMQBackend):
            raise ConfigError(
                "SharedInvalidation needs a region with the raftmq backend, not "
                f"{type(backend).__name__}"
            )
        return backend.cache
