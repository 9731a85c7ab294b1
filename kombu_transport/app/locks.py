"""The client session for the locks of a Celery application. All threads of a process share it.

A pooled connection would not do: Kombu may replace it after any error, and a lock ends with its
session. A forked child gets a session of its own (`kombu_transport.results.link`).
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
    """Return the link to the session. The application's `broker_transport_options` apply to it.

    name: shown by the broker's tools. Each name has its own session. Raise `ConfigError` if the
    application uses another broker, or an option is wrong.
    """
    links = _links.setdefault(app, {})
    link = links.get(name)
    if link is None:
        options = parsed(app.conf.broker_transport_options, LinkOptions)
        options = msgspec.structs.replace(options, connection_name=name)
        link = links[name] = link_to(address_of_app(app), options)
    return link


def locks_of(app: Any) -> Client:
    """Return the client for the locks of the application's tasks. Raise as `link_of`."""
    return link_of(app, "locks").client()
