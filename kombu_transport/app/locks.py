"""The per-process session that holds a Celery application's locks.

Locks are released when their session ends, so they cannot use a pooled connection, which Kombu may
replace after any error. All threads share the session, and a forked child opens its own (see
`kombu_transport.results.link`).
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from broker.client import Client
from kombu_transport.app.client import address_of_app
from kombu_transport.options import parsed
from kombu_transport.results.link import Link, LinkOptions, link_to

_links: WeakKeyDictionary[Any, dict[str, Link]] = WeakKeyDictionary()


def link_of(app: Any, name: str) -> Link:
    """Return the application's shared link with the given connection name.

    Each name gets a separate session, which is configured by `broker_transport_options` and appears
    under that name in the management tools. Raises `ConfigError` if the broker is not RaftMQ or an
    option is invalid.
    """
    links = _links.setdefault(app, {})
    link = links.get(name)
    if link is None:
        options = parsed(app.conf.broker_transport_options, LinkOptions)
        options = msgspec.structs.replace(options, connection_name=name)
        link = links[name] = link_to(address_of_app(app), options)
    return link


def locks_of(app: Any) -> Client:
    """Return the client that holds the application's task locks. See `link_of` for errors."""
    return link_of(app, "locks").client()
