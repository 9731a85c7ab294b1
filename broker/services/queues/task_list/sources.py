"""Splits the messages of a queue into sorted sequences, which a scan merges across queues."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from broker.core.structures.due_times import DueTimes
from broker.core.structures.sorted_ids import SortedIds
from broker.services.queues.fairness.scheduler import FairnessKey, FairScheduler
from broker.services.queues.pages import in_flight_count, removed_in_flight
from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.waits import ASIDE_MS
from broker.wire.unique import HELD_MS

Pair = tuple[int, int]
"""A message's sort position: its due time if it is delayed, otherwise 0, and its id."""

BATCH_MAX: Final = 256
IN_FLIGHT_MAX: Final = 20_000
"""Maximum number of a queue's in-flight messages that can be listed, earliest delivery first."""


class Source(NamedTuple):
    """A sorted sequence of messages from one queue."""

    size: int
    after: Callable[[Pair], Iterator[Pair]]  #: yields the positions after the given one
    has_one_key: bool = False  #: it contains only the fairness key that was asked for


def in_flight_sources(queue: Queue, session: int) -> Iterator[Source]:
    """Yield the messages that a queue has delivered to a session, or to any if that is 0."""

    def after(start: Pair) -> Iterator[Pair]:
        # The ids are stored in order of delivery, so they are nearly sorted, and sorting is fast.
        ids, removed = sorted(islice(queue.checked_out, IN_FLIGHT_MAX)), removed_in_flight(queue)
        if session:
            ids = [id for id in ids if queue.checked_out[id].session == session]
        following = islice(ids, bisect_right(ids, start[1]), None)
        return ((0, id) for id in following if id not in removed)

    yield Source(in_flight_count(queue), after)


def waiting_sources(
    queue: Queue, scheduler: FairScheduler | None, key: FairnessKey | None
) -> Iterator[Source]:
    """Yield a queue's ready, set-aside and lost tasks. `key` restricts the ready ones."""
    for priority, ready in enumerate(queue.by_priority):
        if not ready:
            continue
        if scheduler is None or key is None:
            yield Source(len(ready), partial(_by_id, ready.after))
        else:
            page = partial(scheduler.ready_after, key, priority)
            yield Source(
                scheduler.ready_count(key, priority), partial(_by_id, page), has_one_key=True
            )
    if (pending := queue.pending_finalizations) is not None:
        yield Source(len(pending.marked), partial(_sorted_after, pending.marked.ids))
    for times in due_times_of(queue):
        for due in (HELD_MS, *(() if queue.aside is None else queue.aside.by_due)):
            page = partial(_ids_due_at, times, due)
            yield Source(times.count_due_between(due, due), partial(_by_id, page))


def delayed_sources(queue: Queue) -> Iterator[Source]:
    """Yield the messages that wait for a real due time, unlike those that are set aside."""
    for times in due_times_of(queue):
        for low, high in ((0, HELD_MS - 1), (HELD_MS + 1, ASIDE_MS - 1)):
            yield Source(times.count_due_between(low, high), partial(_by_due, times, low, high))


def due_times_of(queue: Queue) -> list[DueTimes]:
    """Return a queue's scheduled messages, for each priority that has any."""
    return [each for each in (queue.attributes.scheduled if queue.attributes else ()) if each]


def _ids_due_at(times: DueTimes, due: int, after: int, limit: int) -> list[int]:
    return [id for at, id in times.page((due, after), limit) if at == due]


def _sorted_after(ids: SortedIds, start: Pair) -> Iterator[Pair]:
    return ((0, id) for id in ids.at_least(start[1] + 1))


def _by_id(page: Callable[[int, int], Sequence[int]], start: Pair) -> Iterator[Pair]:
    # Batches start small, because a merge of many queues takes little from most of them.
    last, size = start[1], 1
    while ids := page(last, size):
        for last in ids:
            yield 0, last
        size = min(4 * size, BATCH_MAX)


def _by_due(times: DueTimes, low: int, high: int, start: Pair) -> Iterator[Pair]:
    last, size = max(start, (low, 0)), 1
    while pairs := times.page(last, size):
        for last in pairs:
            if last[0] > high:
                return
            yield last
        size = min(4 * size, BATCH_MAX)
