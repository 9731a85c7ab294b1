"""Names the tasks in each virtual host's `celery.lost`, for its health warning."""

from itertools import islice
from typing import Final

from broker.core.shard.shard import Shard
from broker.protocol import headers_of
from broker.services.queues.queue import Queue
from broker.tasks.model.headers import listed_task_name
from broker.wire.commands import Enqueue, decode
from broker.wire.queues import LOST_TASKS

MESSAGES_MAX: Final = 100
NAMES_MAX: Final = 10
READ_MAX: Final = 8 << 20
"""Number of bytes after which the remaining messages are left to the next status."""


class LostNames:
    """Reads each message once, because a status is frequent and a message can be large."""

    def __init__(self) -> None:
        self._known: dict[str, dict[int, str]] = {}  #: by virtual host and message ID

    def of(self, queue: Queue, shard: Shard | None) -> tuple[str, ...]:
        """Return `QueueStatus.lost_names`."""
        if queue.name != LOST_TASKS or shard is None:
            return ()
        known, names, read = self._known.pop(queue.vhost, {}), {}, 0
        ready = (id for ids in queue.by_priority if ids for id in ids.after(-1, MESSAGES_MAX))
        for id in islice(ready, MESSAGES_MAX):
            if id in known:
                names[id] = known[id]
            elif read < READ_MAX and (data := shard.read_encoded_command(id, cache=False)):
                read += len(data)
                if isinstance(command := decode(data), Enqueue):
                    names[id] = listed_task_name(headers_of(command.payload))
        if names:
            self._known[queue.vhost] = names
        distinct = tuple(filter(None, dict.fromkeys(names.values())))[:NAMES_MAX]
        return distinct if len(names) >= queue.ready else (*distinct, "")
