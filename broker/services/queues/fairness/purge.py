"""Purges the waiting messages of one fairness key, in steps of bounded cost.

The steps walk `FairScheduler.key_of` in order of message id, so a message that changes its state
between two steps is still visited exactly once. They stop at the newest message that the first step
found, so a purge ends even while the tenant keeps publishing. The queue stores nothing about a
purge: the client passes the cursor from step to step, whichever node leads the shard.
"""

from typing import Final

from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.queue import Queue
from broker.services.queues.set_aside.waits import ASIDE_MS
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.wire.keys import PurgeCursor, PurgeStep

SCANNED_MAX: Final = 10_000
"""Maximum number of messages of any key that one step examines."""
SELECTED_MAX: Final = 250
"""Maximum number of the key's own messages that one step handles.

Replicas must agree on both limits, so changing either requires a new feature level.
"""
_ANY_KEY: Final = (1 << 64) - 1


def purge_step(queue: Queue, key: str, after: PurgeCursor | None, by: str) -> PurgeStep:
    """Remove the next waiting messages of a key on behalf of `by`. Call `deliver` afterward."""
    if not isinstance(queue, KeyedQueue):
        return PurgeStep()
    ids, step = _select(queue, key, after)
    queue.purge_messages(ids, by)
    return step


def preview_step(queue: Queue | None, key: str, after: PurgeCursor | None) -> PurgeStep:
    """Count the next waiting messages of a key without removing them."""
    if not isinstance(queue, KeyedQueue):
        return PurgeStep()
    found = queue.scheduler.by_name.get(key)
    if after is None and found and found.messages == found.ready + found.running:
        return PurgeStep(found.ready)  # it has no other messages, so there is no need to scan
    return _select(queue, key, after)[1]


def _select(queue: KeyedQueue, key: str, after: PurgeCursor | None) -> tuple[list[int], PurgeStep]:
    """Return the messages that the next step removes, and the step's result."""
    key_of, found = queue.scheduler.key_of, queue.scheduler.by_name.get(key)
    if found is None or not found.messages:
        return [], PurgeStep()
    reached, last = after or (0, key_of.highest[0])
    page = key_of.page((reached, _ANY_KEY), SCANNED_MAX)
    own = [id for id, number in page if number == found.number and id <= last]
    if len(own) > SELECTED_MAX:
        del own[SELECTED_MAX:]
        reached = own[-1]
    else:
        reached = page[-1][0] if len(page) == SCANNED_MAX else last
    ready: list[int] = []
    scheduled: list[int] = []
    set_aside: list[int] = []
    for id in own:
        # Each waiting call of a unique task has the state of its copy.
        copy = queue.calls.copy_of(id) if isinstance(queue, UniqueQueue) else None
        placed = id if copy is None else copy[1]
        if queue.is_ready(placed):
            ready.append(id)
        elif queue.attributes is not None and (due := queue.attributes.due_of(placed)) is not None:
            (set_aside if due[1] >= ASIDE_MS else scheduled).append(id)
    following = (reached, last) if reached < last else None
    step = PurgeStep(len(ready), len(scheduled), len(set_aside), following)
    return sorted(ready + scheduled + set_aside), step
