"""Keeps the users of Kombu's connection and producer pools from waiting for each other forever.

Celery holds a pooled connection while it runs signal handlers and a group's generator, and while a
control command acquires a producer. If every connection is held by a caller that needs a second
one, none is ever released. So a caller that holds a connection never waits for another. While the
pool is exhausted, it publishes on the one that it holds, or gets a temporary one.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from kombu import Producer

from kombu_transport.publishing.retries import WAITS_FOR_QUEUES
from kombu_transport.runtime.client import idle_connection
from kombu_transport.runtime.which_broker import has_raftmq_transport


class _Lease:
    """One use of a pooled connection."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()  # with gevent or eventlet, the greenlet


_LEASES: Final = ContextVar("raftmq_leases", default=tuple[_Lease, ...]())
"""A thread that inherits a lease acts for its holder, which may be waiting for that thread."""


class _SharingProducer(Producer):
    """Publishes on a connection that its owner will release, or replace after an error."""

    def __exit__(self, *_: object) -> None:
        pass


def noting_holder(prepare: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `ConnectionPool.prepare`, after which the pool counts a connection as in use."""

    @wraps(prepare)
    def prepare_with_lease(pool: Any, /, *args: Any, **options: Any) -> Any:
        connection = prepare(pool, *args, **options)
        if has_raftmq_transport(pool.connection):
            _LEASES.set((*_held(pool), lease := _Lease()))
            connection.raftmq_lease = lease
        return connection

    return prepare_with_lease


def acquiring_connection(acquire: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `ConnectionPool.acquire`."""

    @wraps(acquire)
    def acquire_connection(pool: Any, block: bool = False, *args: Any, **options: Any) -> Any:
        if block and _must_not_wait(pool):
            return idle_connection(pool) or pool.connection.clone()
        return acquire(pool, block, *args, **options)

    return acquire_connection


def acquiring_producer(acquire: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `ProducerPool.acquire`."""

    @wraps(acquire)
    def acquire_producer(pool: Any, block: bool = False, *args: Any, **options: Any) -> Any:
        if block and _must_not_wait(pool.connections):
            return _immediate_producer(pool.connections)
        return acquire(pool, block, *args, **options)

    return acquire_producer


def sending_control_messages(acquire: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `Mailbox.producer_or_acquire`, which a worker's main loop calls for each reply."""

    @wraps(acquire)
    @contextmanager
    def acquire_for_mailbox(
        mailbox: Any, producer: Any = None, *args: Any, **options: Any
    ) -> Iterator[Any]:
        pool = None if producer else getattr(mailbox.producer_pool, "connections", None)
        is_own = pool is not None and has_raftmq_transport(pool.connection)
        with (
            _immediate_producer(pool) if is_own else nullcontext(producer) as given,
            acquire(mailbox, given, *args, **options) as used,
        ):
            yield used

    return acquire_for_mailbox


def _held(pool: Any) -> dict[_Lease, Any]:
    """Return the connections that the caller holds, or has inherited from their holder."""
    thread, inherited = threading.get_ident(), _LEASES.get()
    return {
        lease: connection
        for connection in pool._dirty.copy()
        if (lease := vars(connection).get("raftmq_lease"))
        and (lease.thread == thread or lease in inherited)
    }


def _must_not_wait(pool: Any) -> bool:
    """The connections can also be held by tasks that wait for the caller to drain a full queue."""
    return has_raftmq_transport(pool.connection) and (
        bool(_held(pool)) or not WAITS_FOR_QUEUES.get()
    )


def _immediate_producer(pool: Any) -> Any:
    """Return a producer for a pool of connections without waiting."""
    if (connection := idle_connection(pool)) is None:
        for lease, held in _held(pool).items():
            if lease.thread == threading.get_ident():  # Kombu's connections are not thread-safe
                return _SharingProducer(held)
        connection = pool.connection.clone()
    producer = Producer(connection)
    producer.release = connection.release
    return producer
