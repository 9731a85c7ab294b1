"""Finds the tasks that a control message revokes.

Celery sends the revocation to its workers, and each remembers it until it stops. RaftMQ also
removes the waiting messages of the task, so that no worker that starts later runs it. For this the
transport recognizes the control message when a program sends it. The message itself is sent as
usual.

A worker gets the message once more, with a mark, and reports the task as revoked. So `get()`
returns and a chord gets its result, even if no worker has heard the control message.
"""

from __future__ import annotations

import logging
import sys

from kombu.exceptions import KombuError
from kombu.serialization import loads

from broker.protocol import Content

logger = logging.getLogger(__name__)

_METHODS = frozenset({"revoke", "terminate"})
_REPLIES = "reply."


def tell_worker(task_id: str) -> None:
    """If this process is a worker, tell it that a task is revoked before it handles the task's
    message."""
    state = sys.modules.get("celery.worker.state")
    if state is not None:
        state.revoked.add(task_id)


def is_control(exchange: str) -> bool:
    """Whether an exchange is for control messages. `kombu.pidbox` chooses the name."""
    return exchange.endswith(".pidbox") and not exchange.startswith(_REPLIES)


def revoked_tasks(message: Content) -> list[str]:
    """Return the ids of the tasks that a message to all workers revokes; usually there are none.

    A message to certain workers only (`destination`, `pattern`) concerns the tasks at these
    workers. Waiting tasks may go to others, so this returns none. Only workers revoke by stamped
    headers.
    """
    properties = message.properties
    kind, encoding = properties.get("content_type"), properties.get("content_encoding")
    try:
        # Any type is accepted, because this program itself has just created the message.
        control = loads(message.body, kind, encoding, accept={kind})
    except (KombuError, ValueError, TypeError) as error:
        logger.warning(
            "cannot read a control message; if it revokes tasks, their waiting messages stay in "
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
    return [id for id in ids if isinstance(id, str) and id]
