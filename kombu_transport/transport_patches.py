"""The patches that every process with a RaftMQ connection gets."""

from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from kombu import Queue

from kombu_transport.channel import Channel
from kombu_transport.patching import Patch
from kombu_transport.publishing.celery_wrappers import preserving_retry_headers
from kombu_transport.publishing.pools import (
    acquiring_connection,
    acquiring_producer,
    noting_holder,
    sending_control_messages,
)
from kombu_transport.publishing.quorum_queues import without_quorum_queues
from kombu_transport.publishing.task_call import current_call
from kombu_transport.runtime.which_broker import has_raftmq_transport


def checking_cache_first(maybe_declare: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the declaration that Kombu checks before each publish with a shortcut.

    Kombu copies the queue and its exchange and sets up a retry loop before it consults its cache of
    declarations. For a queue that is already declared, that is an eighth of the calls in `delay()`.
    """

    @wraps(maybe_declare)
    def declare_unless_cached(self: Any, entity: Any, *args: Any, **options: Any) -> Any:
        if isinstance(entity, Queue) and (call := current_call()) is not None:
            call.queue, call.target = entity, entity.name
        if entity and _is_cached(entity, self.channel):
            return False
        return maybe_declare(self, entity, *args, **options)

    return declare_unless_cached


def _is_cached(entity: Any, channel: object) -> bool:
    """Return whether `channel` is an open RaftMQ channel whose connection has declared `entity`."""
    connection: Any = channel.connection if isinstance(channel, Channel) else None
    return (
        connection is not None
        and entity.can_cache_declaration
        and hash(entity) in connection.client.declared_entities
    )


def polling_with_parents(get_task_meta: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap `AsyncResult._get_task_meta`, which passes only the task's own ID to the backend."""

    @wraps(get_task_meta)
    def note_and_get(self: Any, *args: Any, **options: Any) -> Any:
        if self._cache is None and self.parent is not None and hasattr(self.backend, "_polled"):
            self.backend._polled.note_chain(self)
        return get_task_meta(self, *args, **options)

    return note_and_get


def keying_on_all_settings(pool_key: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the key by which Kombu shares connection and producer pools within a process."""

    @wraps(pool_key)
    def complete_key(self: Any, *args: Any, **options: Any) -> Any:
        if not has_raftmq_transport(self):
            return pool_key(self, *args, **options)
        _ = self.transport  # merges a list of URLs into `hostname`, which is part of Kombu's key
        return pool_key(self, *args, **options), repr(self.ssl), self.connect_timeout

    return complete_key


POOL_PATCHES: Final = (
    Patch(
        "kombu.connection:Connection.__eqhash__",
        keying_on_all_settings,
        "Kombu shares a pool between connections that differ in TLS or in any URL but the first.",
    ),
    Patch(
        "kombu.connection:ConnectionPool.prepare",
        noting_holder,
        "Kombu does not record which thread holds a connection.",
    ),
    Patch(
        "kombu.connection:ConnectionPool.acquire",
        acquiring_connection,
        "Threads that hold all connections would wait for each other to release one.",
    ),
    Patch(
        "kombu.pools:ProducerPool.acquire",
        acquiring_producer,
        "Threads that hold all producers would wait for each other to release one.",
    ),
    Patch(
        "kombu.pidbox:Mailbox.producer_or_acquire",
        sending_control_messages,
        "A control command or its reply would fail or hang while the pool is exhausted.",
    ),
)
"""Installed when the transport is imported, because Kombu chooses a pool before it creates one."""

_QUORUM_QUEUE_USERS: Final = (
    "celery.utils.quorum_queues",
    "celery.app.base",
    "celery.worker.consumer.delayed_delivery",
    "celery.worker.consumer.tasks",
)


TRANSPORT_PATCHES: Final = (
    *(
        Patch(
            f"{module}:detect_quorum_queues",
            without_quorum_queues,
            "Celery would delay an ETA task twice if it were sent to a quorum queue.",
        )
        for module in _QUORUM_QUEUE_USERS
    ),
    Patch(
        "celery.app.task:Task.signature_from_request",
        preserving_retry_headers,
        "A retry would reveal arguments that `argsrepr` hides, and could not repair its chord.",
    ),
    Patch(
        "kombu.messaging:Producer.maybe_declare",
        checking_cache_first,
        "Kombu copies the queue for every task, even if the queue is already declared.",
    ),
    Patch(
        "celery.result:AsyncResult._get_task_meta",
        polling_with_parents,
        "A chain whose first task was removed would be pending until its queue has a worker.",
    ),
)
