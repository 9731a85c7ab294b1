"""The per-process session that holds a Celery application's locks.

Locks are released when their session ends, so they cannot use a pooled connection, which Kombu may
replace after any error. All threads share the session, and a forked child opens its own (see
`kombu_transport.runtime.link`).
"""

from typing import Any
from weakref import WeakKeyDictionary

from broker.client import Client
from kombu_transport.runtime.client import link_of_app
from kombu_transport.runtime.link import SharedClient

_links: WeakKeyDictionary[Any, dict[str, SharedClient]] = WeakKeyDictionary()


def get_app_link(app: Any, name: str) -> SharedClient:
    """Return the application's `SharedClient` for the given connection name.

    Each name gets a separate session, which is configured by `broker_transport_options` and appears
    under that name in the management tools. Raises `ConfigError` if the broker is not RaftMQ or an
    option is invalid.
    """
    links = _links.setdefault(app, {})
    link = links.get(name)
    if link is None:
        link = links[name] = link_of_app(app, name)
    return link


def forget_app_links(app: Any) -> None:
    """Make the application read its broker URL again, after a test has changed the URL."""
    _links.pop(app, None)


def get_lock_client(app: Any) -> Client:
    """Return the client that holds the application's task locks. See `get_app_link` for errors."""
    return get_app_link(app, "locks").client()
