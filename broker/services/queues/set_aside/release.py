"""Moves a queue's messages aside and back. `waits.py` describes the state.

A message is never delivered from its wait list. It is *released*, which makes it ready at its
original position, so that priorities, fairness keys and limits apply as usual. If its turn comes
while only consumers that have declined it are free, it is set aside again.
"""

from collections import Counter
from typing import Final, Protocol

from broker.core.shard.contract import Context
from broker.services.queues.consumers import Rotation, Subscription
from broker.services.queues.message_attributes import MessageAttributes
from broker.services.queues.set_aside.waits import (
    ASIDE_MS,
    LAST_DELIVERY,
    SetAsideTasks,
    Wait,
    version_of,
)
from broker.services.queues.waiting import WaitingMessages, WithdrawnMessage
from broker.wire.set_aside import WaitCause

RELEASED_MAX: Final = 200
"""Maximum number of ready messages that were released one by one.

They accumulate only if a limit or a hold blocks them. No more are released until one is delivered.
"""
BULK_MAX: Final = 1000
"""Maximum number of messages that are released in bulk per log entry."""


class ReleasingQueue(Protocol):
    """The part of a queue's interface that this module uses."""

    context: Context
    rotation: Rotation
    checked_out: dict[int, Subscription]

    def ensure_attributes(self) -> MessageAttributes: ...

    def withdraw(self, id: int) -> WithdrawnMessage | None: ...

    def is_ready(self, id: int) -> bool: ...

    def has_ready_below(self, id: int) -> bool: ...

    def reinsert(self, id: int, gone: WithdrawnMessage, size: int) -> None: ...


def set_aside(queue: ReleasingQueue, aside: SetAsideTasks, id: int, wait: Wait) -> None:
    """Move a ready message to a wait list."""
    size, gone = queue.ensure_attributes().size_of(id), queue.withdraw(id)
    assert gone is not None and gone.due_ms is None
    queue.reinsert(id, gone._replace(due_ms=aside.add(id, wait, gone.deliveries)), size)


def _release(queue: ReleasingQueue, aside: SetAsideTasks, wait: Wait, most: int) -> list[int]:
    """Make the first `most` messages of a wait list ready, and return their IDs."""
    attributes, due_ms = queue.ensure_attributes(), aside.lists[wait].due_ms
    ids: list[int] = []
    for times in reversed(attributes.scheduled):
        if times is not None and len(ids) < most:
            ids += [id for due, id in times.page((due_ms, 0), most - len(ids)) if due == due_ms]
    for id in ids:
        size, gone = attributes.size_of(id), queue.withdraw(id)
        assert gone is not None
        queue.reinsert(id, gone._replace(due_ms=None), size)
    return ids


def release_in_bulk(queue: ReleasingQueue, aside: SetAsideTasks, most: int) -> int:
    """Release up to `most` messages that any consumer may receive, and return the count."""
    done, most = 0, min(most, BULK_MAX)
    for wait in aside.groups.unrestricted:
        if done >= most:
            break
        done += len(_release(queue, aside, wait, most - done))
    return done


def release_for_free_consumers(queue: ReleasingQueue, aside: SetAsideTasks) -> int:
    """Release as many messages as the free consumers can take, and return the count."""
    groups, now_ms, rate_ms, done = aside.groups, queue.context.now_ms, queue.context.rate_ms, 0
    # This runs for every acknowledgement, so skip the resumes whose rate allows nothing now.
    waits = [
        wait
        for wait in groups.restricted
        if wait.cause != WaitCause.PAUSED or aside.pauses[wait.task].free_us <= rate_ms * 1000
    ]
    for wait in groups.orphaned:
        if wait.until_ms > now_ms:
            break
        waits.append(wait)
    if not waits:
        return 0
    free: Counter[int] = Counter()
    for consumer in queue.rotation:
        free[version_of(consumer)] += consumer.window - len(consumer.held)
    # Start with a different list each time, so that a busy task name cannot starve the others.
    first = (queue.context.index * 0x9E3779B1 >> 16) % len(waits)
    usable: dict[tuple[int, ...], int] = {}  # many lists were declined by the same versions
    for wait in (*waits[first:], *waits[:first]):
        if (slots := usable.get(wait.declined_by)) is None:
            unusable = () if aside.is_orphaned(wait) else wait.declined_by
            slots = usable[wait.declined_by] = free.total() - sum(free[each] for each in unusable)
        if slots <= done:
            continue
        count = min(slots - done, RELEASED_MAX - len(aside.released), aside.lists[wait].count)
        if count > 0 and wait.cause == WaitCause.PAUSED:
            count = aside.pauses[wait.task].take(count, rate_ms)
        if count > 0:
            aside.released.update(dict.fromkeys(_release(queue, aside, wait, count), wait))
            done += count
    return done


def choose_consumer(
    queue: ReleasingQueue, aside: SetAsideTasks, wait: Wait
) -> tuple[Subscription, Wait] | None:
    """Return a released message's consumer and its delivery's mark, or None if none is free."""
    if aside.is_orphaned(wait) and wait.until_ms <= queue.context.now_ms:
        wait = LAST_DELIVERY
    for consumer in queue.rotation:
        if version_of(consumer) not in wait.declined_by:
            return consumer, wait
    return None


def finish_resumes(queue: ReleasingQueue, aside: SetAsideTasks) -> None:
    """End each gradual resume once the queue has no message from before it.

    Such a message may be a call of the task that the leader has not identified yet.
    """
    for task in aside.groups.resuming:
        before_id = aside.pauses[task].before_id
        if not (
            Wait(task) in aside.lists
            or queue.has_ready_below(before_id)
            or any(id < before_id for id in queue.checked_out)
        ):
            aside.finish_resume(task)


def next_release_ms(queue: ReleasingQueue, aside: SetAsideTasks) -> int | None:
    """Return when a message can next be released without a rate, or None if that is unknown."""
    groups = aside.groups
    if groups.unrestricted:
        return 0
    return groups.orphaned[0].until_ms if groups.orphaned and _can_release(queue, aside) else None


def next_resume_ms(queue: ReleasingQueue, aside: SetAsideTasks) -> int | None:
    """Return the `Context.rate_ms` at which a gradual resume can next release a message, if any."""
    times = [
        -(-aside.pauses[task].free_us // 1000)
        for task in aside.groups.resuming
        if Wait(task) in aside.lists
    ]
    return min(times) if times and _can_release(queue, aside) else None


def _can_release(queue: ReleasingQueue, aside: SetAsideTasks) -> bool:
    return bool(queue.rotation.first) and len(aside.released) < RELEASED_MAX


def check_set_aside(queue: WaitingMessages, aside: SetAsideTasks) -> None:
    """Assert that the wait lists match the queue's messages. This scans all of them."""
    aside.check()
    columns = () if queue.attributes is None else queue.attributes.scheduled
    pairs = [
        pair
        for times in columns
        if times is not None
        for pair in times.page((ASIDE_MS, 0), len(times))
    ]
    counts = {each.due_ms: each.count for each in aside.lists.values()}
    assert Counter(due for due, _ in pairs) == counts
    assert aside.deliveries.keys() <= {id for _, id in pairs}
    assert all(map(queue.is_ready, aside.released))
