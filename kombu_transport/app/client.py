"""Access to the cluster that a Celery application uses as its broker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broker.client import Client
from broker.client.session.url import Address
from broker.errors import ConfigError
from kombu_transport import url as urls
from kombu_transport.channel import Channel


@contextmanager
def client_of(app: Any) -> Iterator[Client]:
    """Lend the client of one of the application's pooled connections.

    Raise `ConfigError` if the application uses another broker, Kombu's errors if the broker cannot
    be reached, and the client's errors inside the `with`.
    """
    with app.pool.acquire(block=True) as connection:
        channel = connection.default_channel
        if not isinstance(channel, Channel) or channel.connection is None:
            kind = connection.transport.driver_name
            raise ConfigError(
                f"broker_url is a {kind} URL, but this function needs a raftmq:// URL"
            )
        yield channel.connection.broker


def address_of_app(app: Any) -> Address:
    """Return the address to which the application publishes. Raise `ConfigError` if it uses another
    broker."""
    from kombu_transport.transport import Transport  # after Kombu's own modules

    connection = app.connection_for_write()
    try:
        kind = connection.get_transport_cls()
        if not (isinstance(kind, type) and issubclass(kind, Transport)):
            name = getattr(kind, "driver_name", kind)
            raise ConfigError(
                f"broker_url is a {name} URL, but this function needs a raftmq:// URL"
            )
        return urls.address_of(connection)
    finally:
        connection.release()
