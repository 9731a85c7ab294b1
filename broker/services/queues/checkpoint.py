"""Converts a queue to and from its checkpoint state, which excludes message bodies.

The state is canonical: queues that behave identically have equal states.
"""

from typing import Final

import msgspec

from broker.core.shard.contract import Context
from broker.core.shard.incremental_encoding import defer_binary, defer_sorted
from broker.core.structures.due_times import QueueTimers
from broker.services.queues.consumers import (
    ConsumerState,
    Subscription,
    consumer_state,
    restore_consumer,
)
from broker.services.queues.fairness.checkpoint import FairSchedulerState, scheduler_state
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.finalize.pending import ShardFinalizations
from broker.services.queues.message_attributes import (
    AttributesState,
    attributes_state,
    restore_attributes,
)
from broker.services.queues.pending_transfers import PendingTransfers
from broker.services.queues.queue import Queue
from broker.services.queues.ready_ids import ReadyIds, restore_ready_ids
from broker.services.queues.set_aside.waits import SetAsideState, restore_set_aside, set_aside_state
from broker.services.queues.unique.calls import UniqueCallsState, unique_calls_state
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.wire.base import convert_struct
from broker.wire.commands import Arguments
from broker.wire.settings import QueueSettings


class ReadyIdsState(msgspec.Struct, frozen=True, array_like=True):
    """The ready messages of one priority."""

    priority: int
    packed: bytes  #: ids of all ready messages, ascending
    counts: list[tuple[int, int]]  #: (id, deliveries) of requeued messages, sorted by id


class QueueState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of a queue."""

    id: int
    flags: int
    arguments: Arguments | None
    by_priority: list[ReadyIdsState]
    consumers: list[ConsumerState]
    former_consumers: list[ConsumerState]
    rotation: list[tuple[int, int]]
    used: bool = False
    settings: QueueSettings = QueueSettings()
    settings_index: int = 0
    attributes: AttributesState | None = None
    active: tuple[int, int] | None = None  #: (session, consumer id) of the single active consumer
    touched_ms: int = 0
    told: bool = False
    vhost: str = ""
    name: str = ""
    retired: bool = False
    ends_tasks: bool = False
    scheduler: FairSchedulerState | None = None  #: None: the queue has no fairness keys or limits
    unique: UniqueCallsState | None = None  #: None: the queue has no unique tasks
    aside: SetAsideState | None = None


_COPIED_FIELDS: Final = (
    *("id", "flags", "arguments", "settings", "settings_index", "used", "touched_ms", "told"),
    *("vhost", "name", "retired", "ends_tasks"),
)
"""Fields that are copied unchanged between a `Queue` and its checkpoint state."""


def queue_state(queue: Queue) -> QueueState:
    """Return a queue's checkpoint state. Equivalent queues always produce the same state."""
    active = queue.rotation.active
    return convert_struct(
        QueueState,
        queue,
        by_priority=[
            ReadyIdsState(
                priority,
                defer_binary(ready_ids.capture(), 8 * len(ready_ids)),
                defer_sorted(_delivery_counts(queue, ready_ids)),
            )
            for priority, ready_ids in enumerate(queue.by_priority)
            if ready_ids
        ],
        consumers=[consumer_state(consumer) for consumer in queue.consumers.values()],
        former_consumers=[
            consumer_state(former_consumer) for former_consumer in queue.former_consumers()
        ],
        rotation=[(consumer.session, consumer.id) for consumer in queue.rotation],
        attributes=attributes_state(queue.attributes),
        active=None if active is None else (active.session, active.id),
        scheduler=scheduler_state(queue.scheduler) if isinstance(queue, KeyedQueue) else None,
        unique=unique_calls_state(queue.calls) if isinstance(queue, UniqueQueue) else None,
        aside=set_aside_state(queue.aside),
    )


def _delivery_counts(queue: Queue, ready_ids: ReadyIds) -> dict[int, int]:
    if queue.filled.bit_count() == 1:  # all ready messages have this priority
        return queue.counts
    return {id: count for id, count in queue.counts.items() if id in ready_ids}


def restore_queue(
    state: QueueState,
    context: Context,
    transfers: PendingTransfers,
    due_queues: QueueTimers,
    rate_timers: QueueTimers,
    ends: ShardFinalizations,
) -> tuple[Queue, list[Subscription]]:
    """Restore a queue from a checkpoint, and return it with its former consumers.

    The former consumers are returned separately because the queue refers to them only through their
    in-flight messages.
    """
    queue = Queue(
        context=context,
        transfers=transfers,
        due_queues=due_queues,
        rate_timers=rate_timers,
        ends=ends,
        attributes=restore_attributes(state.attributes),
        aside=None if state.aside is None else restore_set_aside(state.aside),
        **{name: getattr(state, name) for name in _COPIED_FIELDS},
    )
    for ready_ids in state.by_priority:
        queue.by_priority[ready_ids.priority] = restore_ready_ids(ready_ids.packed)
        queue.filled |= 1 << ready_ids.priority
        queue.counts.update(ready_ids.counts)
    for each in state.consumers:
        queue.consumers[each.session, each.id] = restore_consumer(each, queue.id)
    former_consumers = [restore_consumer(each, queue.id) for each in state.former_consumers]
    for holder in (*queue.consumers.values(), *former_consumers):
        queue.checked_out.update(dict.fromkeys(holder.held, holder))
    if state.active is not None:
        queue.rotation.active = queue.consumers[state.active]
    for key in state.rotation:
        queue.rotation.join(queue.consumers[key])
    queue.update_code_versions()
    queue.schedule_timers()
    return queue, former_consumers
