"""Recognizes Celery's revoke commands in outgoing control messages.

Celery broadcasts a revocation to the running workers, which remember it only until they stop.
RaftMQ also removes the task's queued messages, so that a worker started later cannot run it. To do
so, the transport inspects each control message that an application publishes. The control message
itself is sent unchanged.

The task is then delivered one last time, marked as revoked, and a worker stores that state. As a
result, `get()` returns and chords complete even if no worker received the broadcast.
"""

import logging
import sys
from uuid import UUID

from kombu.exceptions import KombuError
from kombu.serialization import loads

from broker.protocol import Content

logger = logging.getLogger(__name__)

_METHODS = frozenset({"revoke", "terminate"})
_REPLIES = "reply."


def mark_revoked_in_worker(task_id: str) -> None:
    """Add a task to Celery's revoked set so that it does not run, if this process is a worker."""
    state = sys.modules.get("celery.worker.state")
    if state is not None:
        state.revoked.add(task_id)


def is_control(exchange: str) -> bool:
    """Return whether an exchange carries control commands, based on `kombu.pidbox` naming."""
    return exchange.endswith(".pidbox") and not exchange.startswith(_REPLIES)


def revoked_tasks(message: Content) -> list[str]:
    """Return the task ids that a broadcast control message revokes, if any.

    A command addressed to specific workers (`destination` or `pattern`) yields no ids, because
    queued tasks may be delivered to other workers. Revocation by stamped headers is left to the
    workers.
    """
    properties = message.properties
    kind, encoding = properties.get("content_type"), properties.get("content_encoding")
    try:
        # Any content type is safe to accept, because this process just created the message.
        control = loads(message.body, kind, encoding, accept={kind})
    except (KombuError, ValueError, TypeError) as error:
        logger.warning(
            "cannot decode a control message; if it revokes tasks, their queued messages stay in "
            "the broker: %s",
            error,
        )
        return []
    if not isinstance(control, dict) or control.get("method") not in _METHODS:
        return []
    arguments = control.get("arguments")
    if not isinstance(arguments, dict) or control.get("destination") or control.get("pattern"):
        return []
    named = arguments.get("task_id")
    ids = named if isinstance(named, list | tuple | set) else (named,)
    return [str(id) for id in ids if isinstance(id, str | UUID) and id]
