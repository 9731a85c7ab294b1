"""Computes how many more worker slots a queue could use, for autoscalers."""

from typing import Final

from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.fairness.scheduler import FairnessKey, FairScheduler
from broker.services.queues.queue import Queue
from broker.wire.key_limits import RUNNING_MAX

EXACT_KEYS_MAX: Final = 100
"""Number of fairness keys, largest backlog first, whose demand is computed exactly.

An upper bound is used for the remaining keys, so that the status stays cheap to compute.
"""
LOOKAHEAD_MS: Final = 60_000
"""How far ahead to check for tasks that a rate limit or a hold currently blocks.

If a task becomes deliverable within this time, the queue reports demand for one worker. Otherwise a
throttled queue would look idle between two task starts, and be scaled to zero.
"""


def demand_of(queue: Queue, now_ms: int) -> int:
    """Return how many additional worker slots the queue could keep busy right now."""
    if queue.settings.has_restore_pause:
        return 0
    set_aside = 0 if queue.aside is None else queue.aside.demand()
    ready = 0 if queue.settings.paused else _deliverable_count(queue, now_ms) + set_aside
    if queue.settings.single_active:
        ready = 0 if queue.checked_out else min(ready, 1)
    # Finalizing takes milliseconds, so one slot is enough even after a large purge.
    pending = queue.pending_finalizations
    return ready + bool(pending is not None and (pending.waiting or pending.marked or pending.out))


def _deliverable_count(queue: Queue, now_ms: int) -> int:
    if not isinstance(queue, KeyedQueue):
        return queue.ready
    scheduler = queue.scheduler
    count = scheduler.endings.ready + _within_limits(
        scheduler, queue.ready - scheduler.endings.ready, now_ms
    )
    if count or queue.checked_out:
        return count
    return min(1, _within_limits(scheduler, queue.ready, now_ms + LOOKAHEAD_MS))


def _within_limits(scheduler: FairScheduler, ready: int, at_ms: int) -> int:
    """Return how many ready messages the holds and limits would allow at time `at_ms`."""
    limits = scheduler.limits
    largest = [key for key in scheduler.largest(EXACT_KEYS_MAX) if key.ready]
    count = sum(_deliverable_for_key(scheduler, key, at_ms) for key in largest)
    if uncounted := ready - sum(key.ready for key in largest):
        eligible = len(scheduler.round) - sum(key.rank != 0 for key in largest)
        per_key = min(
            largest[-1].ready,
            limits.running_per_key or RUNNING_MAX,
            RUNNING_MAX if limits.rate_per_key is None else limits.rate_per_key.starts,
        )
        count += min(uncounted, eligible * per_key)
    if limits.running is not None:
        count = min(count, limits.running - scheduler.running_count)
    if limits.rate is not None:
        count = min(count, scheduler.starts.available(limits.rate, at_ms))
    return max(count, 0)


def _deliverable_for_key(scheduler: FairScheduler, key: FairnessKey, at_ms: int) -> int:
    count = 0 if key.held_ms > at_ms else key.ready
    if (most := scheduler.running_max(key)) is not None:
        count = min(count, most - key.running)
    if (rate := scheduler.rate(key)) is not None:
        count = min(count, rate.starts if key.starts is None else key.starts.available(rate, at_ms))
    return max(count, 0)
