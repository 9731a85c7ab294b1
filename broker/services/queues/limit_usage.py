"""Measures what accumulates in a queue, for health checks.

This runs for every queue in a status, so it reads only counters and never visits messages.
"""

from bisect import bisect_left
from typing import Final

from broker.core.shard.machine import ShardMachine
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.finalize.pending import (
    MERGED_MAX,
    UNSORTED_MAX,
    WAITING_MAX,
)
from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.commands import LISTS_MAX
from broker.services.queues.unique.unique_queue import CALLS_PER_COPY_MAX, JOINED_MAX, UniqueQueue
from broker.wire.commands import command_id, last_id
from broker.wire.keys import KEYS_PER_QUEUE_MAX
from broker.wire.limit_usage import LimitUsage, is_near
from broker.wire.queues import FAILED_TASKS
from broker.wire.tasks import DAY_MS

FAILED_TASKS_MIN: Final = 100
"""Length from which the growth of `celery.failed` is reported."""


def near_limits(queue: Queue, now_ms: int, volatile_max: int | None) -> list[LimitUsage]:
    """Return the limits that a queue has nearly reached.

    `volatile_max` is the node's limit on the queue's length if it is in memory, otherwise None.
    """
    limits, settings, ready = queue.context.limits, queue.settings, queue.ready
    waiting = ready + queue.scheduled
    rows = [("ready_per_queue_max", waiting, limits.ready_per_queue_max)]
    if settings.length_max is not None:
        rows.append(("max-length", ready, settings.length_max))
    if settings.bytes_max is not None:
        rows.append(("max-length-bytes", queue.ready_bytes, settings.bytes_max))
    if volatile_max is not None:
        length = waiting + queue.parked + queue.transfers.count(queue.id)
        rows.append(("volatile_messages_max", length, volatile_max))
    most = limits.dedup_ids_per_queue_max
    if queue.attributes is not None and is_near(count := queue.dedup_id_count, most):
        # Expired IDs stay until the next publish needs their space.
        count -= queue.attributes.seen.times.count_due_between(0, now_ms)
        rows.append(("dedup_ids_per_queue_max", count, most))
    if isinstance(queue, KeyedQueue):
        rows.append(("keys_per_queue", len(queue.scheduler.by_name), KEYS_PER_QUEUE_MAX))
    if isinstance(queue, UniqueQueue):
        joined = len(queue.calls.joined)
        rows.append(("joined_calls_per_queue", joined, JOINED_MAX))
        if is_near(joined + 1, CALLS_PER_COPY_MAX):
            longest = max(map(len, queue.calls.copies.values()), default=0)
            rows.append(("calls_per_unique_id", longest, CALLS_PER_COPY_MAX))
    if queue.aside is not None:
        rows.append(("wait_lists_per_queue", len(queue.aside.lists), LISTS_MAX))
    if queue.ends.by_name and (pending := queue.pending_finalizations) is not None:
        if not queue.context.rules.keeps_all_removed:
            rows.append(("removed_messages_per_queue", len(pending.unsorted), UNSORTED_MAX))
            rows.append(("unfinalized_per_queue", len(pending.waiting), WAITING_MAX))
        rows.append(("merged_calls_per_queue", len(pending.merged), MERGED_MAX))
    return [LimitUsage(name, used, most) for name, used, most in rows if is_near(used, most)]


def failed_growth(queue: Queue, machine: ShardMachine, now_ms: int, oversized: int) -> int:
    """Return `QueueStatus.failed_growth`. The `oversized` failures have limits of their own."""
    if queue.name != FAILED_TASKS or queue.ready - oversized < FAILED_TASKS_MIN:
        return 0
    settings = queue.settings
    if (settings.ttl_ms, settings.length_max, settings.bytes_max) != (None, None, None):
        return 0
    entries, since_ms = range(machine.applied + 1), now_ms - DAY_MS
    first = bisect_left(entries, since_ms, key=lambda index: machine.time_of(command_id(index, 0)))
    low, high = command_id(first, 0), last_id(machine.applied)
    return sum(ids.count_between(low, high) for ids in queue.by_priority if ids is not None)
