"""Read-only, paginated access to the messages in a queue."""

from collections import Counter
from collections.abc import Collection, Iterable
from heapq import nsmallest
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.services.queues.consumers import (
    delivery_count_of,
)
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.queue import Queue
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.services.queues.waiting import PRIORITY_MASK, SINCE_SHIFT
from broker.wire.queues import Ending, MessageState, QueueTally, Seen
from broker.wire.settings import PRIORITY_MAX
from broker.wire.unique import HELD_MS

CALL_IDS_MAX: Final = 100
COUNTED_COPIES_MAX: Final = 5_000
"""Maximum number of unique IDs per queue whose joined calls are counted, so that a status request
does not stall the node. Each further ID counts as one call.
"""

type Cursor = tuple[int, ...] | None
"""The cursor at which the previous page ended, or None for the first page; see `browse`."""


def browse(
    queue: Queue,
    state: MessageState,
    after: Cursor,
    limit: int,
    key: str = "",
    marked: bool = False,
) -> tuple[list[Seen], Cursor]:
    """Return up to `limit` messages in a state, and the next page's cursor or None.

    state         order            cursor
    ready         delivery order   (priority, id)
    scheduled     due time         (due_ms, id)
    all others    id               (id,)

    With `key`, ready messages of other fairness keys are skipped if the queue tracks that key.
    With `marked`, the ready messages are those of `PendingFinalizations.marked`, by ID.
    """
    if limit <= 0:
        return [], None
    match state:
        case MessageState.READY if marked:
            ids = _marked(queue, after, limit)
        case MessageState.READY:
            ids = _ready(queue, after, limit, key)
        case MessageState.SCHEDULED:
            ids = _scheduled(queue, after, limit)
        case MessageState.CHECKED_OUT:
            out = removed_in_flight(queue)
            ids = _lowest((id for id in queue.checked_out if id not in out), after, limit)
        case MessageState.PARKED:
            ids = _parked(queue, after, limit)
        case MessageState.DEPARTING:
            page = queue.transfers.page(queue.id, after[0] if after else -1, limit)
            ids = [each.id for each in page]
    shown = [found for id in ids if (found := describe_message(queue, id)) is not None]
    return shown, None if len(shown) < limit else shown[-1].cursor


def describe_message(queue: Queue, id: int) -> Seen | None:
    """Return the state of a message, or None if it is not in this queue.

    Each waiting call of a unique task has the state of its copy.
    """
    if not isinstance(queue, UniqueQueue) or (copy := queue.calls.copy_of(id)) is None:
        return _describe(queue, id)
    hash, anchor = copy
    seen, calls = _describe(queue, anchor), queue.calls.copies.get(hash, {})
    assert seen is not None
    ids = tuple(islice(reversed(calls), CALL_IDS_MAX))
    is_held = seen.held or seen.due_ms == HELD_MS
    return replace(seen, id=id, calls=len(calls) or 1, held=is_held, call_ids=ids)


def _describe(queue: Queue, id: int) -> Seen | None:
    attributes, transfers = queue.attributes, queue.transfers
    if (holder := queue.checked_out.get(id)) is not None:
        if id in removed_in_flight(queue):
            return None
        packed = holder.held[id]
        return Seen(
            id,
            MessageState.CHECKED_OUT,
            packed & PRIORITY_MASK,
            delivery_count_of(packed),
            expires_ms=None if attributes is None else attributes.out.get(id),
            session=holder.session,
            consumer=holder.id,
            since=packed >> SINCE_SHIFT,
            revoked_in_flight=attributes is not None
            and (id in attributes.revoked or queue.ending_of(id) == Ending.REVOKED),
        )
    expires = None if attributes is None else attributes.expiries.due_of(id)
    for priority, ready_ids in enumerate(queue.by_priority):
        if ready_ids is not None and id in ready_ids:
            ending = queue.ending_of(id)
            return Seen(
                id,
                MessageState.READY,
                priority,
                queue.counts.get(id, 0),
                expires_ms=expires,
                revoked=ending == Ending.REVOKED,
                lost=ending in (Ending.LOST, Ending.UNDELIVERABLE),
            )
    if attributes is not None and (parked := attributes.parked.get(id)) is not None:
        priority, count, reason = parked
        return Seen(id, MessageState.PARKED, priority, count, reason=reason)
    if attributes is not None and (scheduled := attributes.due_of(id)) is not None:
        priority, due = scheduled
        seen, aside = Seen(id, MessageState.SCHEDULED, priority, 0, due, expires), queue.aside
        if aside is None or due not in aside.by_due:
            return seen
        state, count = aside.state_of(aside.by_due[due]), aside.deliveries.get(id, 0)
        return replace(seen, count=count, held=True, set_aside=state)
    if (number := transfers.number_of(queue.id, id)) is not None:
        left = transfers.by_number[number]
        return Seen(id, MessageState.DEPARTING, left.priority, left.count, reason=left.reason)
    if (pending := queue.pending_finalizations) is not None and (
        marked := pending.marked.get(id)
    ) is not None:
        revoked = marked.ending == Ending.REVOKED
        return Seen(
            id,
            MessageState.READY,
            marked.priority,
            marked.deliveries,
            revoked=revoked,
            lost=not revoked,
        )
    return None


def tally(queue: Queue) -> QueueTally:
    """Return the number of messages in each state."""
    return QueueTally(
        ready=queue.ready,
        scheduled=queue.scheduled,
        checked_out=in_flight_count(queue),
        parked=queue.parked,
        departing=queue.transfers.count(queue.id),
        consumers=len(queue.consumers),
        oldest_id=oldest_ready_id(queue),
        ready_bytes=None if queue.settings.bytes_max is None else queue.ready_bytes,
        unended=0
        if queue.pending_finalizations is None
        else len(queue.pending_finalizations) + len(queue.pending_finalizations.out),
    )


def joined_calls_set_aside(queue: Queue) -> Counter[int]:
    """Count the calls that have joined unique tasks that are set aside, by due time."""
    counts: Counter[int] = Counter()
    if not isinstance(queue, UniqueQueue) or queue.aside is None or queue.attributes is None:
        return counts
    for calls in islice(queue.calls.copies.values(), COUNTED_COPIES_MAX):
        scheduled = queue.attributes.due_of(min(calls))
        if scheduled is not None and scheduled[1] in queue.aside.by_due:
            counts[scheduled[1]] += len(calls) - 1
    return counts


def oldest_ready_id(queue: Queue) -> int:
    """Return the ID of the oldest ready message, or 0 if there is none."""
    return min((ready_ids.first for ready_ids in queue.by_priority if ready_ids), default=0)


def in_flight_count(queue: Queue) -> int:
    """Return the number of in-flight messages, excluding removed tasks being finalized."""
    return len(queue.checked_out) - sum(id in queue.checked_out for id in removed_in_flight(queue))


def removed_in_flight(queue: Queue) -> Collection[int]:
    """Return the ids of removed tasks that are in flight only to be finalized."""
    return () if queue.pending_finalizations is None else queue.pending_finalizations.out


def _ready(queue: Queue, after: Cursor, limit: int, key_name: str) -> list[int]:
    scheduler = queue.scheduler if key_name and isinstance(queue, KeyedQueue) else None
    key = None if scheduler is None else scheduler.by_name.get(key_name)
    priority_max, above = after if after is not None and len(after) == 2 else (PRIORITY_MAX, -1)
    found: list[int] = []
    for priority in range(min(priority_max, PRIORITY_MAX), -1, -1):
        ready_ids = queue.by_priority[priority]
        if ready_ids is not None and len(found) < limit:
            start, most = above if priority == priority_max else -1, limit - len(found)
            if scheduler is None or key is None:
                found += ready_ids.after(start, most)
            else:
                found += scheduler.ready_after(key, priority, start, most)
    return found


def _marked(queue: Queue, after: Cursor, limit: int) -> list[int]:
    if (pending := queue.pending_finalizations) is None:
        return []
    return list(islice(pending.marked.ids.at_least(after[-1] + 1 if after else 0), limit))


def _scheduled(queue: Queue, after: Cursor, limit: int) -> list[int]:
    place = (after[0], after[1]) if after is not None and len(after) == 2 else None
    columns = () if queue.attributes is None else queue.attributes.scheduled
    found = [item for each in columns if each is not None for item in each.page(place, limit)]
    return [id for _, id in sorted(found)[:limit]]


def _parked(queue: Queue, after: Cursor, limit: int) -> list[int]:
    if queue.attributes is None:
        return []
    return list(islice(queue.attributes.parked.ids.at_least(after[0] + 1 if after else 0), limit))


def _lowest(ids: Iterable[int], after: Cursor, limit: int) -> list[int]:
    above = after[0] if after else -1
    return nsmallest(limit, (id for id in ids if id > above))
