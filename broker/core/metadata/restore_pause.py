"""The pause in which `raftmq restore` leaves a cluster.

It is stored as a pause of the task name `EVERY_TASK`, which no client can pause, and is therefore
independent of all other pauses. It applies in every virtual host.
"""

import re
from typing import Final

from msgspec.structs import replace

from broker.core.metadata.records import QueueRecord
from broker.wire.metadata import QueueFlag
from broker.wire.set_aside import RESTORE_RULE
from broker.wire.settings import QueueSettings

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_exempt(record: QueueRecord) -> bool:
    """Return whether a queue is exclusive, or carries Celery's control messages, events or replies.

    Flags alone cannot decide this: control queues can be durable, and broadcast queues are
    auto-delete but carry tasks. The `rpc://` backend names its reply queues with a UUID.
    """
    name = record.name
    is_reply = record.flags & QueueFlag.AUTO_DELETE and _UUID.fullmatch(name)
    return (
        bool(record.owner or is_reply) or name.endswith(".pidbox") or name.startswith("celeryev.")
    )


def with_restore_pause(settings: QueueSettings) -> QueueSettings:
    """Return the settings under which a queue delivers neither messages nor finalizations."""
    if settings.has_restore_pause:
        return settings
    return replace(settings, paused=True, tasks=(RESTORE_RULE, *settings.tasks))
