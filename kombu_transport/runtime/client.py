"""Access to the RaftMQ cluster that a Celery application uses as its broker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broker.client import Client
from broker.client.session.url import Address
from broker.errors import ConfigError
from kombu_transport import url as urls
from kombu_transport.runtime.which_broker import has_raftmq_transport


@contextmanager
def borrow_client(app: Any) -> Iterator[Client]:
    """Borrow a client from the application's connection pool for the duration of the block.

    Raises `ConfigError` if the broker is not RaftMQ, and a Kombu error if it is unreachable. Client
    errors raised inside the block are not translated.
    """
    with app.pool.acquire(block=True) as connection:
        _require_raftmq(connection)
        # Kombu connects with the application's retry options only through this property. The
        # channel is not used, because Kombu does not replace one that the application has closed.
        _ = connection.default_channel
        yield connection.connection.broker


def address_of_app(app: Any) -> Address:
    """Return the address of the cluster that the application publishes to.

    Raises `ConfigError` if the broker is not RaftMQ.
    """
    with app.connection_for_write() as connection:  # does not connect
        _require_raftmq(connection)
        return urls.address_of(connection)


def _require_raftmq(connection: Any) -> None:
    if not has_raftmq_transport(connection):
        kind = connection.get_transport_cls()
        name = getattr(kind, "driver_name", kind)
        raise ConfigError(f"broker_url is a {name} URL, but this function needs a raftmq:// URL")
