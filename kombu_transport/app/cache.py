"""Caches for the tasks of a Celery application. All caches in a process share one session.

    prices = app_cache(app, "prices")  # at module level; does not connect

    @app.task
    def quote(article, count):
        return count * prices.get_or_compute(article, lambda: price_of(article), ttl=300.0)

Create the cache before the worker's pool starts. Each forked process then keeps its own cached
copies, which its threads and greenlets share.
"""

from functools import cache as once
from typing import Any

from msgspec.structs import asdict

import kombu_transport.require_broker  # noqa: F401
from broker.client import Cache, Client
from broker.client.cache.cache import checked_options
from broker.client.scopes import callers_schema, selected_schema
from kombu_transport.app.waiting_cache import WaitingCache
from kombu_transport.config.options import parse_struct
from kombu_transport.runtime.client import address_of_app
from kombu_transport.runtime.shared_caches import CacheLink, CacheOptions, get_shared_cache
from kombu_transport.runtime.tenants import current_scope, scope_function

_caches: dict[tuple[Any, CacheOptions], _AppCache] = {}


class _AppCache(WaitingCache):
    _app: Any

    def _scope(self) -> object:
        # A value belongs to the schema that it was computed in, whichever tenant sent the task.
        is_schema = scope_function(self._app) is selected_schema
        return callers_schema() if is_schema else current_scope(self._app)


def app_cache(app: Any, name: str, **options: Any) -> Cache:
    """Return the named cache. Calls with equal arguments return the same object.

    The broker URL and `broker_transport_options` are read on the first cache operation, so the
    application can be configured later. That operation raises `ConfigError` if the broker is not
    RaftMQ. Memoized functions keep separate results for each schema or `raftmq_scope`.
    A task's calls wait through an outage, unless they pass a `timeout`.

    Args:
        app: The Celery application.
        name: The name of the cache.
        **options: Options accepted by `Client.cache`.

    Raises:
        ConfigError: An option is invalid.
    """
    said = CacheOptions(name=name, **options)
    cache = _caches.get((app, said))
    if cache is None:
        cache = _caches.setdefault((app, said), _initialize(Cache.__new__(_AppCache), app, said))
    return cache


def reset_app_caches(app: Any) -> None:
    """Make the application's caches read its broker URL again, after a test has changed the URL.

    They are reset in place, with their local copies, because modules keep references to them.
    """
    for (owner, options), cache in list(_caches.items()):
        if owner is app:
            _initialize(cache, app, options)


def _initialize(cache: _AppCache, app: Any, options: CacheOptions) -> _AppCache:
    cache._app = app
    settings = asdict(options)
    fallback = settings.pop("fallback")
    client = once(lambda: _cache_client(app, options))
    Cache.__init__(cache, client, checked_options(**settings), fallback=fallback, timeout=None)
    return cache


def _cache_client(app: Any, options: CacheOptions) -> Client:
    link = parse_struct(app.conf.broker_transport_options, CacheLink)
    client: Client = get_shared_cache(address_of_app(app), link, options).client
    return client
