"""A Django cache backend that stores its values in the cluster.

    CACHES = {
        "default": {
            "BACKEND": "raftmq.django_cache.RaftMQCache",
            "LOCATION": "raftmq://192.0.2.1,192.0.2.2,192.0.2.3//",
        }
    }

Django creates one backend instance per thread. All instances in a process share the same cached
copies.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from functools import wraps
from typing import Any, Final, cast

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func
from django.core.exceptions import ImproperlyConfigured

import kombu_transport.require_broker  # noqa: F401
from broker.client import Cache
from broker.client.cache.calls import UNKNOWN
from broker.client.cache.key_queries import key_pages, seconds_to_live
from broker.client.session.checks import KEY_BYTES_MAX, SECONDS_MAX, truncate_with_hash
from broker.errors import (
    ConfigError,
    ContentTooLarge,
    InvalidArgument,
    NotFound,
    PreconditionFailed,
    ResourceExhausted,
    Unavailable,
)
from kombu_transport.django_support.cache_lock import CacheLock
from kombu_transport.django_support.key_pattern import KeyPattern
from kombu_transport.runtime.link import address_of
from kombu_transport.runtime.shared_caches import (
    OPTION_NAMES,
    cache_from_settings,
    log_oversized,
    put_or_evict,
)

logger = logging.getLogger(__name__)

# The last two are standard Django options, and have no effect.
OPTIONS: Final = OPTION_NAMES | {"IGNORE_EXCEPTIONS", "MAX_ENTRIES", "CULL_FREQUENCY"}

_IGNORABLE: Final = (Unavailable, ResourceExhausted)
_END_MARK: Final = "raftmq0end0of0pattern"


def _ignorable[Method: Callable[..., Any]](
    fallback: Callable[[], object] = lambda: None,
) -> Callable[[Method], Method]:
    """Make a method return `fallback()` after an error that `IGNORE_EXCEPTIONS` covers."""

    def decorate(method: Method) -> Method:
        @wraps(method)
        def call(self: RaftMQCache, *args: Any, **kwargs: Any) -> Any:
            try:
                return method(self, *args, **kwargs)
            except _IGNORABLE as error:
                self._raise_unless_ignored(error)
                return fallback()

        return cast(Method, call)

    return decorate


def _redis_setting(name: str) -> Any:
    return settings.configured and getattr(settings, f"DJANGO_REDIS_{name}", False)


class RaftMQCache(BaseCache):
    """An implementation of Django's cache API.

    Methods raise `raftmq.Cache` errors if the cluster is unavailable, unless the option
    `IGNORE_EXCEPTIONS` is set. Incrementing a value that is not a number raises `TypeError`.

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
        self._ignores_errors = options.get("IGNORE_EXCEPTIONS", _redis_setting("IGNORE_EXCEPTIONS"))
        if self._ignores_errors not in (True, False):
            text = f"IGNORE_EXCEPTIONS is {self._ignores_errors!r}; it must be True or False"
            raise ImproperlyConfigured(f"CACHES: {text}")

    def _raise_unless_ignored(self, error: Exception) -> None:
        if not self._ignores_errors:
            raise error
        if _redis_setting("LOG_IGNORED_EXCEPTIONS"):
            logger.error("ignoring a cache error: %s", error)

    # --- single keys ----------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        try:  # a decorator would slow down local hits
            return self.raftmq.get(self.key_of(key, version), default)
        except _IGNORABLE as error:
            self._raise_unless_ignored(error)
            return default

    @_ignorable()
    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
    ) -> bool:
        """Store a value, with `nx` only if the key is missing. Return whether it was stored."""
        if nx:
            return self.add(key, value, timeout, version)
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        if ttl is None:
            return self.raftmq.delete(name)
        return not put_or_evict(self.raftmq, {name: value}, ttl)

    @_ignorable()
    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        if ttl is None:
            return self.raftmq.look(name) is None
        try:
            return self.raftmq.add(name, value, ttl)
        except ContentTooLarge as error:
            log_oversized(self.raftmq, name, error)
            return False

    @_ignorable()
    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl = self.key_of(key, version), self.ttl_of(timeout)
        return self.raftmq.delete(name) if ttl is None else self.raftmq.touch(name, ttl)

    @_ignorable()
    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.raftmq.delete(self.key_of(key, version))

    @_ignorable()
    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Increment a value atomically and return the new value."""
        try:
            return self.raftmq.incr(self.key_of(key, version), delta, initial=None)
        except NotFound:
            raise ValueError(f"Key {key!r} not found") from None
        except PreconditionFailed as error:
            raise TypeError(f"Key {key!r}: {error}") from None

    # --- multiple keys --------------------------------------------------------------------

    @_ignorable(dict)
    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self.key_of(key, version): key for key in keys}
        return {names[name]: value for name, value in self.raftmq.get_many(names).items()}

    @_ignorable()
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
            return []
        failed = put_or_evict(self.raftmq, values, ttl)
        return [key for key in data if failed and self.key_of(key, version) in failed]

    @_ignorable()
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.raftmq.delete_many([self.key_of(key, version) for key in keys])

    @_ignorable()
    def clear(self) -> None:
        """Delete every key in the cache, regardless of prefix and version."""
        self.raftmq.flush()

    # --- django-redis extensions ----------------------------------------------------------

    @_ignorable()
    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a key expires, 0 if it is missing, or None for no expiry."""
        seconds = seconds_to_live(self.raftmq, self.key_of(key, version))
        return None if seconds is None else round(seconds)

    def expire(self, key: Any, timeout: float | timedelta, version: int | None = None) -> bool:
        """Make a key expire after `timeout` seconds, and return whether it exists."""
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        return self.touch(key, seconds, version)

    @_ignorable()
    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove a key's expiry, and return whether it had one."""
        name = self.key_of(key, version)
        return bool(seconds_to_live(self.raftmq, name)) and self.raftmq.touch(name, 0)

    @_ignorable(list)
    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern."""
        keys: list[str] = []
        for page in self._matching_pages(search, version, None):
            names = self.raftmq.find(page) if self.raftmq.options.volatile else page
            keys += (page[name] for name in names)
        return keys

    @_ignorable()
    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Delete the keys that match a Redis glob pattern, and return their number.

        `prefix` replaces `KEY_PREFIX`. `itersize` is ignored, because the cluster sizes the pages.
        """
        return sum(map(self.raftmq.delete_many, self._matching_pages(pattern, version, prefix)))

    def _matching_pages(
        self, search: str, version: int | None, prefix: str | None
    ) -> Iterator[dict[str, str]]:
        """Yield the matching keys in pages, as mappings from cluster keys to cache keys."""
        pattern, marked = KeyPattern(search), search + _END_MARK
        prefix = self.key_prefix if prefix is None else prefix
        made = self.key_func(marked, prefix, self.version if version is None else version)
        # The text that the key function adds, such as a tenant's name, must match literally.
        head, found, tail = made.partition(marked)
        if not found:
            raise ImproperlyConfigured(
                "CACHES: keys cannot be matched against a pattern, because KEY_FUNCTION alters it"
            )
        for names in key_pages(self.raftmq, head + pattern.prefix):
            keys = {
                n: n[len(head) :].removesuffix(tail) for n in names if n.endswith(tail, len(head))
            }
            yield {name: key for name, key in keys.items() if pattern.matches(key)}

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
        value = UNKNOWN
        # A custom key function can depend on the thread, as that of django-tenants does.
        if self.key_func is default_key_func:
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
