"""Access to the RaftMQ cluster that a Celery application uses as its broker."""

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
def borrow_client(app: Any) -> Iterator[Client]:
    """Borrow a client from the application's connection pool for the duration of the block.

    Raises `ConfigError` if the broker is not RaftMQ, and a Kombu error if it is unreachable. Client
    errors raised inside the block are not translated.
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
    """Return the address of the cluster that the application publishes to.

    Raises `ConfigError` if the broker is not RaftMQ.
    """
    from kombu_transport.transport import Transport  # must load after Kombu's modules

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
