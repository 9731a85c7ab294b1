"""Applies the task history's limits to the oversized failures in `celery.failed`.

Workers keep a failed task there if its message is too large for the history. A queue setting would
also remove the tasks of `keep_failed`, so the shard's leader finds these messages by their death
reason and removes the oldest. Its index is not replicated: a new leader reads the queue again.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.shard.shard import Shard
from broker.protocol import headers_of
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.pressure import MEMORY, Level
from broker.wire.queues import DEATHS, FAILED_TASKS, OVERSIZED_REASON
from broker.wire.task_ends import KEPT_BYTES_MAX

MESSAGES_PER_STEP: Final = 1000
READ_BYTES_PER_STEP: Final = 32 << 20
"""How much is read from a queue per second. Failures that arrive faster are indexed later."""


@dataclass(slots=True)
class _Index:
    ready: int = 0  #: the length of the queue when it was last read
    read_until: dict[int, int] = field(default_factory=dict)  #: the last message ID, by priority
    sizes: dict[int, int] = field(default_factory=dict)  #: of the oversized failures, by ID


class OversizedFailures:
    """Limits each `celery.failed` in the shards that this node leads."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._indexes: dict[int, _Index] = {}

    def count(self, queue: int) -> int:
        """Return how many of a queue's messages are known to be oversized failures."""
        return len(self._indexes[queue].sizes) if queue in self._indexes else 0

    def enforce_limits(self) -> None:
        """Index new messages, and propose the removal of those beyond a limit."""
        earlier, self._indexes = self._indexes, {}
        for record in self._cluster.topology.queues():
            shard = self._cluster.shards.get(record.shard) if record.name == FAILED_TASKS else None
            if shard and shard.in_service and shard.machine[QueueMachine].view.has_queue(record.id):
                index = self._indexes[record.id] = earlier.get(record.id) or _Index()
                _update(index, shard, record.id)
                if ids := self._beyond_limits(index, shard):
                    shard.submit(c.Remove(0, 0, 0, record.id, ids))

    def _beyond_limits(self, index: _Index, shard: Shard) -> tuple[int, ...]:
        cluster = self._cluster
        keep_ms, bytes_max = cluster.shard_zero.machine.history_limits()
        size, ids = sum(index.sizes.values()), []
        for _, _, gauge in cluster.live_gauges():  # like the history, they make way for new tasks
            if gauge.level >= Level.FULL and gauge.resource != MEMORY:
                bytes_max = min(bytes_max, gauge.reserve // 4)
        for id in islice(sorted(index.sizes), MESSAGES_PER_STEP):
            if size <= bytes_max and shard.time_of(id) > cluster.unix_ms - keep_ms:
                break
            ids.append(id)
            size -= index.sizes[id]
        return tuple(ids)


def _update(index: _Index, shard: Shard, queue: int) -> None:
    view, read = shard.machine[QueueMachine].view, 0
    ready, _, _ = view.counts(queue)
    unread = view.ready_after(queue, index.read_until, MESSAGES_PER_STEP)
    if unread or ready != index.ready:
        index.ready = ready
        index.sizes = {id: size for id, size in index.sizes.items() if view.holds(queue, id)}
    for priority, id in unread:
        message, index.read_until[priority] = shard.message(id), id
        if len(message.payload) > KEPT_BYTES_MAX and _is_oversized_failure(message):
            index.sizes[id] = len(message.payload)
        if (read := read + len(message.payload)) >= READ_BYTES_PER_STEP:
            return


def _is_oversized_failure(message: c.Enqueue) -> bool:
    match (message.options or {}).get(DEATHS) or headers_of(message.payload).get(DEATHS):
        case [{"reason": reason}, *_]:
            return bool(reason == OVERSIZED_REASON)
    return False
