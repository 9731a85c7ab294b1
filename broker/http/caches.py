"""HTTP handler for cache statistics."""

from __future__ import annotations

from broker.client import Client
from broker.wire.cache import CacheView


def count_keys(client: Client, cache: str, prefix: str = "") -> CacheView:
    """Count the keys in a cache."""
    return client.caches.count(cache, prefix)
