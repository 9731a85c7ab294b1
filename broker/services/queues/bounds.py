"""Decides when a queue's changed arguments can take effect without dropping a message.

The topology has the arguments that a worker asked for, and the queue keeps the `BOUNDS` that are in
effect. The shard's leader proposes the bounds that are safe, and each replica checks them again,
because messages may arrive in between. Policies never wait.
"""

from msgspec.structs import replace

from broker.core.metadata.records import QueueRecord
from broker.services.queues.queue import Queue
from broker.wire.arguments import BOUNDS, bounds_of, with_bounds
from broker.wire.commands import Arguments, BoundsChange
from broker.wire.settings import Overflow, QueueSettings


def with_bounds_in_effect(record: QueueRecord, queue: Queue) -> QueueRecord:
    """Return a copy of a queue's record with its current bounds, or `record` if none waits."""
    if record.arguments == queue.arguments:
        return record
    if (bounds := bounds_of(queue.arguments)) == bounds_of(record.arguments):
        return record
    return replace(record, arguments=with_bounds(record.arguments, bounds))


def safe_bounds(queue: Queue, wanted: Arguments, settings: QueueSettings) -> Arguments:
    """Return the `wanted` bounds, but the queue's own in place of those that must wait.

    `settings` are the effective settings that result from `wanted`.
    """
    current, waiting = bounds_of(queue.arguments), _harmful_bounds(queue, settings)
    sources = ((name, current if name in waiting else wanted) for name in BOUNDS)
    return {name: source[name] for name, source in sources if name in source}


def is_safe_change(queue: Queue, change: BoundsChange, settings: QueueSettings) -> bool:
    """Return whether a change starts from the queue's bounds, and would drop no message."""
    if change.before != bounds_of(queue.arguments):
        return False
    return (
        change.after == change.before or safe_bounds(queue, change.after, settings) == change.after
    )


def _harmful_bounds(queue: Queue, new: QueueSettings) -> list[str]:
    """Return the bounds that could drop messages if the queue had the `new` settings."""
    old, harmful = queue.settings, []
    # Scheduled and in-flight messages count, because they can become ready at any time.
    count = queue.ready + queue.scheduled + len(queue.checked_out)
    is_too_long = new.length_max is not None and count > new.length_max
    is_too_large = new.bytes_max is not None and not _fits_bytes(queue, count, new.bytes_max)
    if is_too_long and _is_lower(new.length_max, old.length_max):
        harmful.append("x-max-length")
    if is_too_large and _is_lower(new.bytes_max, old.bytes_max):
        harmful.append("x-max-length-bytes")
    if (is_too_long or is_too_large) and new.overflow == Overflow.DROP_HEAD != old.overflow:
        harmful.append("x-overflow")
    if not queue.consumers and _is_lower(new.expires_ms, old.expires_ms):
        harmful.append("x-expires")
    return harmful


def _is_lower(new: int | None, old: int | None) -> bool:
    return new is not None and (old is None or new < old)


def _fits_bytes(queue: Queue, count: int, bytes_max: int) -> bool:
    """Return whether the sizes of the queue's `count` messages are known and within a limit."""
    if not count:
        return True
    attributes = queue.attributes
    if attributes is None or len(attributes.sizes) < count or queue.ready_bytes > bytes_max:
        return False
    return sum(sum(sizes) for _, sizes in attributes.sizes.columns()) <= bytes_max
