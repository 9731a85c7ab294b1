"""Access to the RaftMQ cluster that a Celery application uses as its broker.

Nothing here waits for Celery's connection pool, because the caller itself may have exhausted it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
from kombu.exceptions import LimitExceeded

from broker.client import Client
from broker.client.session.url import Address
from broker.errors import ConfigError
from kombu_transport import url as urls
from kombu_transport.config.options import parse_struct
from kombu_transport.runtime.link import LinkOptions, SharedClient, get_shared_client
from kombu_transport.runtime.which_broker import has_raftmq_transport


@contextmanager
def borrow_client(app: Any) -> Iterator[Client]:
    """Borrow a client from the application's connection pool for the duration of the block.

    If the pool is exhausted, this yields a spare client that the whole process shares.

    Raises `ConfigError` if the broker is not RaftMQ, and a Kombu error if it is unreachable. Client
    errors raised inside the block are not translated.
    """
    if (connection := idle_connection(app.pool)) is None:
        yield link_of_app(app, "spare").client()
        return
    with connection:
        _require_raftmq(connection)
        # Kombu connects with the application's retry options only through this property. The
        # channel is not used, because Kombu does not replace one that the application has closed.
        _ = connection.default_channel
        yield connection.connection.broker


@contextmanager
def borrow_producer(app: Any) -> Iterator[Any]:
    """Borrow a producer for any broker, on a temporary connection if the pool is exhausted."""
    with idle_connection(app.pool) or app.connection_for_write() as connection:
        yield app.amqp.Producer(connection, auto_declare=False)


def idle_connection(pool: Any) -> Any:
    """Acquire a connection from Kombu's pool, or return None if it is exhausted."""
    try:
        return pool.acquire(block=False)
    except LimitExceeded:
        return None


def link_of_app(app: Any, name: str) -> SharedClient:
    """Return the process's session of this name, as `broker_transport_options` configures it."""
    options = parse_struct(app.conf.broker_transport_options, LinkOptions)
    options = msgspec.structs.replace(options, connection_name=name)
    return get_shared_client(address_of_app(app), options, is_direct=False)


def address_of_app(app: Any) -> Address:
    """Return the address of the cluster that the application publishes to.

    Raises `ConfigError` if the broker is not RaftMQ, or an option would mix applications.
    """
    with app.connection_for_write() as connection:  # does not connect
        _require_raftmq(connection)
        return urls.checked_address_of(connection)


def _require_raftmq(connection: Any) -> None:
    if not has_raftmq_transport(connection):
        kind = connection.get_transport_cls()
        name = getattr(kind, "driver_name", kind)
        raise ConfigError(f"broker_url is a {name} URL, but this needs a raftmq:// URL")
