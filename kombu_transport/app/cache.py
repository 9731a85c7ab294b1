"""Caches for the tasks of a Celery application. All caches of a process share one session.

    prices = app_cache(app, "prices")  # beside the tasks: nothing is sent yet

    @app.task
    def quote(article, count):
        return count * prices.get_or_compute(article, lambda: price_of(article), ttl=300.0)

Create a cache before the worker's pool starts. Forked processes then have copies of their own;
threads and greenlets share the copies of their process.
"""

from __future__ import annotations

from functools import cache as once
from typing import Any

from msgspec.structs import asdict

from broker.client import Cache, Client
from broker.client.cache.cache import checked_options
from kombu_transport.app.client import address_of_app
from kombu_transport.app.shared_caches import CacheLink, CacheOptions, cache_at
from kombu_transport.options import parsed

_caches: dict[tuple[Any, CacheOptions], Cache] = {}


def app_cache(app: Any, name: str, **options: Any) -> Cache:
    """Return the cache with this name. The same arguments return the same object.

    options: those of `Client.cache`. Raise `ConfigError` if one is wrong. The application can be
    configured later, because its broker is looked up at the first call. That call raises
    `ConfigError` if the application uses another broker. `broker_transport_options` apply to the
    connection.
    """
    said = CacheOptions(name=name, **options)
    cache = _caches.get((app, said))
    if cache is None:
        settings = asdict(said)
        fallback = settings.pop("fallback")
        made = Cache(
            once(lambda: _client_of(app, said)),
            checked_options(**settings),
            fallback=fallback,
            timeout=None,
        )
        cache = _caches.setdefault((app, said), made)
    return cache


def _client_of(app: Any, options: CacheOptions) -> Client:
    link = parsed(app.conf.broker_transport_options, CacheLink)
    client: Client = cache_at(address_of_app(app), link, options).client
    return client
