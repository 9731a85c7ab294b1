"""A shortcut for the declaration that Kombu checks before each publish.

Kombu copies the queue and its exchange and sets up a retry loop before it consults its cache of
declarations. For a queue that is already declared, that is an eighth of the calls in `delay()`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from kombu import Queue

from kombu_transport.channel import Channel
from kombu_transport.publishing.task_call import current_call


def checking_cache_first(maybe_declare: Callable[..., Any], _: object) -> Callable[..., Any]:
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
