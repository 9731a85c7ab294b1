"""Delivers tasks that will not run to workers, so that the workers store their final state.

Only consumers that have declared support for finalization receive these messages. Such a consumer
needs free prefetch capacity, but it is chosen independently of the queue's round-robin order, so
neither a pause nor a single active consumer delays finalization. Only the pause after a restore
does, because finalizing a task calls its errbacks. See `pending.py` for the states.
"""

from itertools import islice
from typing import Protocol

from broker.core.shard.contract import Context
from broker.services.queues.consumers import COUNT_MAX, COUNT_SHIFT, Rotation, Subscription
from broker.services.queues.finalize.pending import (
    IN_FLIGHT_MAX,
    InFlightRemoval,
    PendingFinalizations,
)
from broker.services.queues.message_attributes import MessageAttributes
from broker.services.queues.waiting import SINCE_SHIFT
from broker.wire.effects import Deliver
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS_LOGGED, Outcome, Reason


class FinalizingQueue(Protocol):
    """The part of a queue's interface that this module uses."""

    id: int
    context: Context
    consumers: dict[tuple[int, int], Subscription]
    checked_out: dict[int, Subscription]
    rotation: Rotation

    @property
    def pending_finalizations(self) -> PendingFinalizations | None: ...

    def ensure_attributes(self) -> MessageAttributes: ...

    def park(self, id: int, priority: int, deliveries: int, reason: Reason) -> None: ...


def deliver_marked(queue: FinalizingQueue, pending: PendingFinalizations) -> None:
    """Deliver lost, revoked and undeliverable tasks to free workers for finalization."""
    workers = (
        _workers_with_capacity(queue, ENDS_TASKS_LOGGED, ENDS_REMOVED) if pending.marked else []
    )
    room = sum(worker.window - len(worker.held) for worker in workers)
    for id in list(islice(pending.marked, room)):
        ending, priority, deliveries, _, released_by = pending.marked.pop(id)
        worker = (
            _next_worker_after(workers, released_by)
            if released_by
            else _least_loaded_worker(workers)
        )
        _check_out(queue, workers, worker, id, priority, deliveries + 1, (ending, ""))


def deliver_removed(queue: FinalizingQueue, pending: PendingFinalizations, most: int) -> int:
    """Deliver up to `most` removed tasks for finalization, and return the number delivered."""
    most = min(most, IN_FLIGHT_MAX - len(pending.out))
    workers = _workers_with_capacity(queue, ENDS_REMOVED) if pending.waiting and most > 0 else []
    done = 0
    while workers and pending.waiting and done < most:
        waiting = pending.waiting
        cause, ids = waiting.oldest() if _should_pick_oldest(queue, done) else waiting.smallest()
        id = ids.first
        waiting.remove(id)
        pending.out[id] = InFlightRemoval(cause, queue.ensure_attributes().parked.pop(id, None))
        ending = pending.ending_of(id)
        assert ending is not None
        count = pending.counts.get(id, 0) + 1
        _check_out(queue, workers, _least_loaded_worker(workers), id, 0, count, ending)
        done += 1
    return done


def _should_pick_oldest(queue: FinalizingQueue, done: int) -> bool:
    """Return whether to take the next removed task from the oldest group, not the smallest.

    The result is true for about half of the deliveries. It is derived from the log index, so no
    state has to be checkpointed. The parity of the index would not work, because deliveries might
    happen only in every other entry. The parity of the number of 1 bits in the index is used
    instead, because it varies even when deliveries happen at regular intervals.
    """
    context = queue.context
    return context.rules.finalizes_oldest_removals and (context.index.bit_count() + done) % 2 == 0


def settle_removed(queue: FinalizingQueue, id: int, count: int, outcome: int) -> None:
    """Handle a worker's settlement of a removed task that was delivered for finalization.

    `count` is the number of times that the message has been delivered.
    """
    pending = queue.pending_finalizations
    assert pending is not None
    cause, parked = pending.out.pop(id)
    queue.ensure_attributes().forget(id)
    if parked is not None:
        queue.park(id, *parked)
    if outcome == Outcome.RELEASE:
        pending.waiting.add(id, cause)
    elif outcome == Outcome.REQUEUE:
        pending.counts[id] = min(count, COUNT_MAX - 1)
        if id in pending.merged:
            pending.postpone(id, queue.context.now_ms)
        else:
            pending.waiting.add(id, cause)
    else:
        pending.forget(id)


def _workers_with_capacity(queue: FinalizingQueue, *abilities: str) -> list[Subscription]:
    return [
        consumer
        for consumer in queue.consumers.values()
        if len(consumer.held) < consumer.window
        and any(map((consumer.arguments or {}).get, abilities))
    ]


def _least_loaded_worker(workers: list[Subscription]) -> Subscription:
    return max(workers, key=lambda each: each.window - len(each.held))


def _next_worker_after(workers: list[Subscription], session: int) -> Subscription:
    """Return the worker whose session id follows `session`, wrapping around at the end.

    Trying the workers in this order eventually reaches the worker that currently has the task.
    """
    return min(workers, key=lambda each: (each.session <= session, each.session, each.id))


def _check_out(
    queue: FinalizingQueue,
    workers: list[Subscription],
    worker: Subscription,
    id: int,
    priority: int,
    count: int,
    ending: tuple[int, str],
) -> None:
    """Deliver a message to `worker`, and drop the worker from `workers` if it is now full."""
    index, count = queue.context.index, min(count, COUNT_MAX)
    worker.held[id] = index << SINCE_SHIFT | count << COUNT_SHIFT | priority
    queue.checked_out[id] = worker
    queue.ensure_attributes().voided[id] = ending[0]
    queue.context.effects.append(
        Deliver(worker.session, worker.id, queue.id, id, count, index, *ending)
    )
    if len(worker.held) >= worker.window:
        workers.remove(worker)
        if worker.waiting:
            queue.rotation.leave(worker)
