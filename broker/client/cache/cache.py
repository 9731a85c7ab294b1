"""`Cache`, a distributed cache that serves reads from local memory and never returns stale data.

    prices = client.cache("prices")
    prices.put("a", 17, ttl=3600.0)
    prices.get("a")                  # takes 1-2 microseconds and is never stale

If this process has a copy of the key and the copy's lease is valid, `get` returns it. Otherwise
`get` reads the value from the shard leader and keeps a local copy.

Before a key is modified, the shard leader invalidates this process's copy or waits for its lease to
expire. A write is confirmed once it is on disk on a majority of replicas and no client can read the
old value. The `volatile` option trades some of these guarantees for speed; see `Client.cache`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from broker.client.cache.calls import MISSING, UNKNOWN, WAIT, CacheCalls, compute_lock_arguments
from broker.client.cache.coherence import CacheCoherence
from broker.client.cache.copies import CachedData, CacheSettings
from broker.client.cache.memoized import CallKeys, Key, Memoized
from broker.client.cache.plans import Plan
from broker.client.cache.serializers import serializer_of
from broker.client.scopes import callers_scope
from broker.client.session.awaiting import run
from broker.client.session.checks import (
    SECONDS_MAX,
    check_key,
    check_name,
    checked_seconds,
    checked_wait,
)
from broker.errors import ConfigError, InvalidArgument

__all__ = ["UNKNOWN", "Cache", "CacheStats", "checked_options", "compute_lock_arguments"]

POLICIES: Final = ("lru", "lfu")


class CacheStats(NamedTuple):
    """This process's statistics for a cache, since the start of its session."""

    keys: int  #: number of local copies
    bytes: int  #: approximate memory used by those copies
    hits: int  #: reads served locally; may undercount with concurrent threads
    misses: int  #: keys read from the leader
    gone: dict[str, int]
    """Number of copies dropped for each reason.

    The reasons are evict, invalidate, write, claim, recall, term and fenced.
    """
    steps: dict[str, int]  #: state transitions, with names like "SHARED>INVALID"
    owned: int  #: keys that this process owns and may modify locally
    lost: int  #: local writes that never reached the leader
    invalidations: int  #: invalidations received; this and the fields below cover all caches
    renewals: int  #: lease renewals
    lapses: int  #: number of times that a read or write found its lease expired
    fencings: int  #: leases revoked by the leader, along with their key ownership
    terms: int  #: shard leader changes


class Cache(CacheCalls):
    """A cache in the client's virtual host, created by `Client.cache`.

    It is safe to share between threads and greenlets.

    Keys are strings of up to 512 bytes. A value can be anything that the `serializer` supports, up
    to the cluster's size limit (1 MiB by default). Other keys and values raise `InvalidArgument` or
    `ContentTooLarge`.

    `ttl` is in seconds, and 0 means no expiry. `timeout` is in seconds, and None selects the
    cache's default. Every method may raise the errors documented on `Client`. A read that times out
    raises `CacheUnavailable`. A write that times out raises `DeadlineExceeded`, and may or may not
    have been applied.
    """

    # --- reading --------------------------------------------------------------------------

    def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        value = self.held(key, default)
        if value is not UNKNOWN:
            return value
        return run(self.read_value(key, default, timeout))

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, Any]:
        """Return a dict that maps each of `keys` to its value, omitting missing keys.

        The read is not atomic: each value was current at some point during the call.
        """
        return run(self.read_values(keys, timeout))

    def look(self, key: str, *, timeout: float | None = None) -> tuple[Any, int] | None:
        """Return a key's (value, version) for `compare_and_set`, or None if it is missing."""
        return run(self.read_versioned(key, timeout))

    # --- writing --------------------------------------------------------------------------

    def put(self, key: str, value: Any, ttl: float = 0.0, *, timeout: float | None = None) -> int:
        """Store a value, and return its version."""
        return self.run(self.plans.put_one(key, value, ttl), timeout)

    def put_many(
        self, values: Mapping[str, Any], ttl: float = 0.0, *, timeout: float | None = None
    ) -> None:
        """Store several values. This is not atomic, so a failed call may store some of them."""
        self.run(self.plans.put(values, ttl), timeout)

    def add(self, key: str, value: Any, ttl: float = 0.0, *, timeout: float | None = None) -> bool:
        """Store a value only if the key does not exist, and return whether it was stored."""
        return self.run(self.plans.put_if(key, value, 0, ttl), timeout)

    def compare_and_set(
        self, key: str, value: Any, version: int, ttl: float = 0.0, *, timeout: float | None = None
    ) -> bool:
        """Store a value only if the key is still at `version`, and return whether it was stored.

        Get the version from `look`, or pass 0 to require that the key does not exist.
        """
        return self.run(self.plans.put_if(key, value, version, ttl), timeout)

    def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete a key and return whether it existed."""
        check_key("key", key)
        return self.delete_many((key,), timeout=timeout) > 0

    def delete_many(self, keys: Iterable[str], *, timeout: float | None = None) -> int:
        """Delete several keys and return how many existed."""
        return self.run(self.plans.delete(keys), timeout)

    def incr(
        self,
        key: str,
        by: int = 1,
        initial: int | None = 0,
        ttl: float = 0.0,
        *,
        timeout: float | None = None,
    ) -> int:
        """Increment an integer value and return the result.

        Args:
            key: The key.
            by: The amount to add.
            initial: The starting value if the key does not exist.
            ttl: New time to live in seconds, or 0 to keep the current one.

        Raises:
            NotFound: The key does not exist and `initial` is None.
            PreconditionFailed: The stored value is not an integer.
        """
        return self.run(self.plans.add(key, by, initial, ttl), timeout)

    def touch(self, key: str, ttl: float, *, timeout: float | None = None) -> bool:
        """Set a key to expire in `ttl` seconds (0 for never), and return whether it exists."""
        return self.run(self.plans.touch(key, ttl), timeout)

    def flush(self, prefix: str = "", *, timeout: float | None = None) -> int:
        """Delete all keys that start with `prefix`, and return the number deleted.

        In a volatile cache, the count excludes keys that have not been written back yet.
        """
        return self.run(self.plans.flush(prefix), timeout)

    # --- computing ------------------------------------------------------------------------

    def get_or_compute[T](
        self,
        key: str,
        function: Callable[[], T],
        ttl: float = 0.0,
        *,
        wait: float | None = WAIT,
        timeout: float | None = None,
    ) -> T:
        """Return the value of `key`. On a miss, call `function`, then store and return its result.

        To prevent a cache stampede, only one process computes the value while the others wait. If
        that process crashes or its function raises, the next one takes over.

        The result is returned as a later read would return it. It is not stored if the key was
        written or deleted while `function` was running, because it could be based on stale data.

        Args:
            key: The key.
            function: Computes the value. It takes no arguments.
            ttl: Time to live in seconds, or 0 for no expiry.
            wait: Seconds to wait for another process's computation, or None for no limit.
            timeout: Seconds allowed for reading or storing the value.

        Raises:
            LockTimeout: Another process was still computing the value after `wait` seconds.
        """
        value: T = self.held(key, MISSING)
        if value is MISSING or value is UNKNOWN:
            value = run(
                self.read_or_compute(self.client, key, function, ttl, wait=wait, timeout=timeout)
            )
        return value

    def memoize[**P, T](
        self, ttl: float = 0.0, *, key: Key = None, name: str = "", wait: float | None = WAIT
    ) -> Callable[[Callable[P, T]], Memoized[P, T]]:
        """Return a decorator that caches a function's results by its name and arguments.

        The decorated function gains two methods that take the same arguments as the function:
        `cache_key` returns the key of a result, and `forget` deletes the result so that it is
        recomputed. With django-tenants, each schema has its own results.

        Args:
            ttl: Time to live in seconds, or 0 for no expiry.
            key: The arguments that identify a result: one name, several names, or a function that
                takes the arguments and returns a string. The default is all arguments. A method or
                class method needs a key, which must identify the object unless all objects
                share their results.
            name: Overrides the function's name, which is ambiguous for a function such as
                `__main__.f`. It is required for lambdas, closures, bound methods, partials and
                callable objects, and must differ between those with different results.
            wait: See `get_or_compute`.

        Raises:
            InvalidArgument: The decorator needs a `key` or a `name` for this function.
        """
        ttl = checked_seconds("ttl", ttl, 0.0)
        wait = checked_wait(wait)
        return lambda function: Memoized(
            self, function, ttl, wait, CallKeys(function, key, name, self._scope)
        )

    def _scope(self) -> object:
        """Return the tenant to which a memoized result belongs, or None."""
        return callers_scope()

    # --- statistics -----------------------------------------------------------------------

    def stats(self) -> CacheStats:
        """Return this process's statistics. `raftmq cache stats` shows cluster-wide figures."""
        if self._table is None and self.client.is_open:
            self.bind(self.client.io_thread())  # another object with this name may have copies
        table, io = self._table, self._io
        if table is None or io is None:
            return CacheStats(0, 0, 0, 0, {}, {}, 0, 0, 0, 0, 0, 0, 0)
        counts, leases = table.counts, io.part(CacheCoherence).leases.counts
        with table.lock:
            gone: Counter[str] = Counter(
                {event.name.lower(): count for event, count in counts.gone.items()}
            )
            steps = {
                f"{before.name}>{after.name}": count
                for (before, after), count in counts.steps.items()
            }
        return CacheStats(
            len(table.copies),
            table.bytes,
            counts.hits,
            counts.misses,
            dict(gone),
            steps,
            len(table.owned),
            counts.lost,
            leases.invalidations,
            leases.renewals,
            leases.lapses,
            leases.fencings,
            leases.terms,
        )

    # --- blocking helpers -----------------------------------------------------------------

    def find(self, keys: Iterable[str], timeout: float | None = None) -> dict[str, CachedData]:
        """Return the serialized cache entries for `keys`, omitting keys that do not exist."""
        return run(self.read_entries(keys, timeout))

    def run[T](self, plan: Plan[T], timeout: float | None) -> T:
        """Execute the requests planned for a cache call, and block until the result is ready."""
        edited = self.try_local_edit(plan)
        if edited is not None:
            return plan.answer((edited.answer,))
        return run(self.execute_plan(plan, timeout))


# --- options ------------------------------------------------------------------------------


def checked_options(
    name: str,
    capacity_bytes: int,
    policy: str,
    lease: float,
    volatile: bool,
    write_back: float,
    serializer: str,
) -> CacheSettings:
    """Validate the options of a cache and return them as `CacheSettings`.

    Raise `InvalidArgument` for an invalid name, and `ConfigError` for any other invalid option.
    """
    check_name("name", name)
    if not name or "\0" in name:
        raise InvalidArgument(f"name {name!r} is empty or contains a NUL character")
    if isinstance(capacity_bytes, bool) or not isinstance(capacity_bytes, int):
        raise ConfigError(f"capacity_bytes is {capacity_bytes!r}; it must be an integer")
    if capacity_bytes < 0:
        raise ConfigError(f"capacity_bytes is {capacity_bytes}; it cannot be negative")
    if policy not in POLICIES:
        raise ConfigError(f"policy is {policy!r}; it must be one of {', '.join(POLICIES)}")
    if type(volatile) is not bool:
        raise ConfigError(f"volatile is {volatile!r}; it must be true or false")
    serializer_of(serializer)
    lease_ms, write_back_ms = _ms("lease", lease), _ms("write_back", write_back)
    return CacheSettings(
        name, capacity_bytes, policy, lease_ms, volatile, write_back_ms, serializer
    )


def _ms(option: str, seconds: float) -> int:
    try:
        return round(checked_seconds(option, seconds, 0.001) * 1000)
    except InvalidArgument as error:
        raise ConfigError(f"{error}; the maximum is {SECONDS_MAX:g} seconds") from None
