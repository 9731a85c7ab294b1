"""Cache workload parameters generated from a seed."""

from collections.abc import Mapping
from random import Random
from typing import Any, NamedTuple

from broker.client.cache.copies import CacheSettings

CLIENTS = ("k1", "k2", "k3", "k4", "k5")
KEYS = ("n1", "a1", "a2", "n2", "b1", "b2")
"""Cache keys. Those that start with "n" usually store numbers."""


class Plan(NamedTuple):
    """Cache workload of one seed. Times are in milliseconds."""

    options: Mapping[str, tuple[CacheSettings, ...]]
    """Cache settings by client. A cache may be volatile for some clients and not for others."""
    keys: tuple[str, ...]
    lease_ms: int  #: typical lease duration
    callers: int  #: threads per client
    think_ms: float
    writes: float  #: fraction of calls that are writes
    favour: float  #: fraction of calls that use the client's favorite key
    patience_ms: float  #: timeout of a call
    grace_ms: int  #: grace period of a disconnected client's session
    repeat_ms: int  #: interval for resending an unanswered operation
    config: Mapping[str, Any]  #: node configuration
    unseen_max: int | None  #: override for `UNSEEN_MAX`; None keeps the default
    wild: bool  #: whether clock drift may exceed its assumed bound


def favorite_key(client: str, keys: tuple[str, ...]) -> str:
    """Return the key that a client uses most in seeds with a skewed workload."""
    return keys[CLIENTS.index(client) % len(keys)]


def draw_plan(seed: int) -> Plan:
    """Generate the cache workload for a seed."""
    random = Random(f"{seed}/cache/plan")
    leases = random.choice([(500,), (1000,), (2000,), (500, 4000)])
    volatile = random.choice([{"w": 0.0}, {"w": 0.0, "v": 1.0}, {"v": 1.0}, {"m": 0.5}])
    room = random.choice([450, 1000, 64 << 20])
    write_back_ms = random.choice([50, 1000, 10_000])
    options = {
        client: tuple(
            CacheSettings(
                cache,
                capacity_bytes=room,
                policy=random.choice(["lru", "lfu"]),
                lease_ms=random.choice(leases),
                volatile=random.random() < share,
                write_back_ms=write_back_ms,
            )
            for cache, share in volatile.items()
        )
        for client in CLIENTS
    }
    return Plan(
        options,
        keys=KEYS[: random.choice([1, 2, 4, 6])],
        lease_ms=leases[0],
        callers=random.choice([1, 2, 3]),
        think_ms=random.choice([5.0, 50.0, 400.0]),
        writes=random.choice([0.1, 0.3, 0.6]),
        favour=random.choice([0.0, 0.0, 0.9]),
        patience_ms=random.choice([100.0, 1500.0, 20_000.0]),
        grace_ms=random.choice([200, 1000, 5000]),
        repeat_ms=random.choice([80, 500, 2000]),
        config={
            "cached_per_session_max": random.choice([1, 2, 100_000, 100_000]),
            "cached_max": random.choice([3, 1_000_000, 1_000_000]),
        },
        unseen_max=random.choice([None, None, 1]),
        wild=random.random() < 0.2,
    )
