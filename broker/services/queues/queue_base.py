"""The parts of a queue that move no messages: consumers, idle expiry and deduplication."""

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field

from broker.core.shard.contract import Context
from broker.core.structures.due_times import NEVER, QueueTimers
from broker.services.queues.consumers import Rotation, Subscription
from broker.services.queues.deduplication import FirstCall
from broker.services.queues.finalize.pending import (
    MERGED_MAX,
    PendingFinalizations,
    ShardFinalizations,
    cause_at,
)
from broker.services.queues.pending_transfers import PendingTransfers
from broker.services.queues.set_aside.waits import SetAsideTasks
from broker.services.queues.waiting import (
    SINCE_SHIFT,
    WaitingMessages,
)
from broker.wire.commands import Arguments, QueueFlag
from broker.wire.deduplication import RELEASED_WINDOW_MS, SECOND_WINDOW_MS, RelayIds
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS_LOGGED, Ending
from broker.wire.resends import Resend
from broker.wire.settings import QueueSettings

LATEST_MS = NEVER - 1


@dataclass(slots=True, eq=False, kw_only=True)
class QueueBase(WaitingMessages):
    """A queue's state and bookkeeping. `Queue` adds the transitions of its messages."""

    id: int
    flags: int
    arguments: Arguments | None  #: as at its creation, but with the bounds that are in effect
    settings: QueueSettings
    context: Context  #: this and the next four fields are shared with the state machine
    transfers: PendingTransfers
    due_queues: QueueTimers
    rate_timers: QueueTimers  #: like `due_queues`, but by `Context.rate_ms`
    ends: ShardFinalizations
    consumers: dict[tuple[int, int], Subscription] = field(default_factory=dict)
    """Keyed by (session, consumer id). An exclusive consumer is always the only entry."""
    checked_out: dict[int, Subscription] = field(default_factory=dict)
    rotation: Rotation = field(default_factory=Rotation)
    used: bool = False  #: the queue has had a consumer, which arms auto-delete
    settings_index: int = 0  #: topology version that the settings come from
    touched_ms: int = 0  #: time of the last use by a consumer, fetch or count
    told: bool = False  #: `QueueExpired` has been emitted since the last use
    retired: bool = False  #: the queue is about to be deleted and can no longer be used
    ends_tasks: bool = (
        False  #: Celery workers have consumed from the queue; see `ENDS_TASKS_LOGGED`
    )
    vhost: str = ""
    name: str = ""
    aside: SetAsideTasks | None = None  #: None: no task is paused or set aside

    @property
    def pending_finalizations(self) -> PendingFinalizations | None:
        """The pending finalizations, including those of a deleted queue with the same name."""
        return self.ends.by_name.get((self.vhost, self.name))

    # --- consumers ------------------------------------------------------------------------

    @property
    def auto_delete(self) -> bool:
        return bool(self.flags & QueueFlag.AUTO_DELETE)

    @property
    def has_exclusive_consumer(self) -> bool:
        """Whether the queue has an exclusive consumer."""
        for first in self.consumers.values():
            return first.exclusive  # an exclusive consumer is always the only consumer
        return False

    def add(self, consumer: Subscription) -> None:
        """Add a consumer. Call `deliver` afterward."""
        key = (consumer.session, consumer.id)
        assert key not in self.consumers
        assert not self.has_exclusive_consumer and not (consumer.exclusive and self.consumers)
        self.consumers[key] = consumer
        self.used = True
        self.detect_worker(consumer)
        self.touch()
        rotation = self.rotation
        if rotation.single and rotation.active is None:
            rotation.choose_active_consumer(self.consumers.values())
        else:
            self.set_window(consumer, consumer.window)
        self.update_code_versions()

    def detect_worker(self, consumer: Subscription) -> None:
        """Mark the queue as having Celery workers if this consumer can finalize tasks."""
        said = consumer.arguments or {}
        if said.get(ENDS_TASKS_LOGGED) or (self.ends.is_on and said.get(ENDS_REMOVED)):
            self.ends_tasks = True

    def set_window(self, consumer: Subscription, window: int) -> None:
        """Change a consumer's prefetch window. Call `deliver` afterward.

        Messages in excess of the new window stay in flight.
        """
        consumer.window, consumer.suspended_window = window, 0
        free = len(consumer.held) < window
        if free and not consumer.waiting:
            self.rotation.join(consumer)
        elif consumer.waiting and not free:
            self.rotation.leave(consumer)

    def remove(self, consumer: Subscription) -> None:
        """Unsubscribe a consumer, leaving its messages in flight. Call `deliver` afterward."""
        del self.consumers[consumer.session, consumer.id]
        consumer.window = 0
        self.rotation.remove_consumer(consumer)
        self.rotation.choose_active_consumer(self.consumers.values())
        self.update_code_versions()
        self.touch()

    def ensure_aside(self) -> SetAsideTasks:
        if self.aside is None:
            self.aside = SetAsideTasks()
            self.update_code_versions()
        return self.aside

    def update_code_versions(self) -> None:
        """Record which consumers can receive declined tasks, after the consumers have changed."""
        if self.aside is not None:
            active = self.rotation.active
            self.aside.set_consumers(self.consumers.values() if active is None else (active,))

    def former_consumers(self) -> list[Subscription]:
        """Return the unsubscribed consumers that have in-flight messages, by session and id."""
        if sum(len(consumer.held) for consumer in self.consumers.values()) == len(self.checked_out):
            return []  # avoids scanning what may be a million in-flight messages
        seen = dict.fromkeys(self.checked_out.values())
        found = [holder for holder in seen if (holder.session, holder.id) not in self.consumers]
        return sorted(found, key=lambda holder: (holder.session, holder.id))

    def holder_of(self, id: int, token: int) -> Subscription | None:
        """Return the consumer of a delivery, or None if that delivery is no longer in flight."""
        holder = self.checked_out.get(id)
        return holder if holder is not None and holder.held[id] >> SINCE_SHIFT == token else None

    # --- idle expiry ----------------------------------------------------------------------

    def touch(self) -> None:
        """Record that the queue was used, which restarts its idle expiry timer."""
        self.touched_ms, self.told = self.context.now_ms, False
        self.due_queues.schedule(self.id, self.expires_at())

    @property
    def is_expired(self) -> bool:
        """Whether the queue has been idle for its entire expiry time."""
        expires = self.expires_at()
        return expires is not None and expires <= self.context.now_ms

    @property
    def is_unused(self) -> bool:
        """Whether the queue has expired, or is auto-delete and has lost its last consumer."""
        return self.is_expired or (self.used and self.auto_delete and not self.consumers)

    def expires_at(self) -> int | None:
        """Return when the queue expires if it stays idle, or None if no expiry is pending."""
        if self.settings.expires_ms is None or self.consumers or self.retired:
            return None
        return min(self.touched_ms + self.settings.expires_ms, LATEST_MS)

    # --- deduplication --------------------------------------------------------------------

    @property
    def dedup_id_count(self) -> int:
        """The number of deduplication ids that the queue tracks."""
        return 0 if self.attributes is None else len(self.attributes.seen)

    def is_duplicate(self, hash: int) -> bool:
        """Return whether this deduplication id was seen and its window is still open."""
        return self.attributes is not None and self.attributes.seen.is_duplicate(
            hash, self.context.now_ms
        )

    def record_dedup_id(self, hash: int, window_ms: int | None, task_id: str = "") -> None:
        """Record the incoming message's deduplication id and task id."""
        window_ms = self.settings.dedup_ms if window_ms is None else window_ms
        if window_ms:
            first = FirstCall(self.context.id, task_id) if task_id else None
            self.ensure_attributes().seen.remember(hash, self.context.now_ms, window_ms, first)

    def has_step(self, resend: Resend) -> bool:
        """Return whether a workflow step was already queued, and if so extend its window."""
        if not (resend.step and self.is_duplicate(resend.step)):
            return False
        until = self.ensure_attributes().seen.times.due_of(resend.step) or 0
        self.record_dedup_id(resend.step, max(resend.step_ms, until - self.context.now_ms))
        return True

    def record_step(self, resend: Resend) -> None:
        """Remember a workflow step, unless that could displace the application's own IDs."""
        if resend.step and self.dedup_id_count < self.context.limits.dedup_ids_per_queue_max // 2:
            self.record_dedup_id(resend.step, resend.step_ms)

    def was_relayed(self, relay: RelayIds) -> bool:
        """Shorten the windows of the released IDs, and return whether the second ID was seen."""
        if self.attributes is not None:
            until = self.context.now_ms + RELEASED_WINDOW_MS
            for digest in relay.released:
                self.attributes.seen.shorten(int.from_bytes(digest, "little"), until)
        second = relay.second
        return second is not None and self.is_duplicate(int.from_bytes(second, "little"))

    def record_relayed(self, relay: RelayIds) -> None:
        """Record the second ID of a message that is accepted, or merged into an earlier one."""
        if relay.second is not None:
            self.record_dedup_id(int.from_bytes(relay.second, "little"), SECOND_WINDOW_MS)

    def merge_error(self, hash: int, task_id: str) -> str:
        """Return why a duplicate task could not get the first task's result, or "" if it can."""
        pending = self.pending_finalizations
        if pending is None or len(pending.merged) < MERGED_MAX:
            return ""
        first = self.ensure_attributes().seen.firsts.get(hash)
        if first is None or first.task_id == task_id:
            return ""
        return (
            f"the queue has reached its limit of {MERGED_MAX} merged calls that await a result: "
            "add workers"
        )

    def merge(self, hash: int, task_id: str, key: int) -> bool:
        """Record that a duplicate task is merged into the first task with its deduplication id.

        Return False if nothing was recorded, for example because the same task was published twice.
        """
        context, pending = self.context, self.pending_finalizations
        if pending is not None and len(pending.merged) >= MERGED_MAX:
            return False
        most = context.limits.dedup_ids_per_queue_max
        first = self.ensure_attributes().seen.merge(hash, task_id, key, most)
        if first is None:
            return False
        pending = self.ends.get_or_create(self.vhost, self.name)
        pending.merged[context.id] = first
        pending.unsorted.add(context.id, cause_at(context.now_ms, Ending.MERGED))
        return True

    # --- waiting and in-flight messages --------------------------------------------------

    def holds(self, id: int) -> bool:
        """Return whether a message is waiting or in flight in this queue."""
        return id in self.checked_out or self.is_waiting(id)

    def messages(self) -> Iterator[int]:
        """Yield the ids of all waiting and in-flight messages, in no particular order."""
        yield from self.checked_out
        yield from self.waiting()

    def between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Append the waiting and in-flight ids in [low, high] to `found`, as sorted arrays."""
        self.waiting_between(low, high, found)
        if self.checked_out and (out := [id for id in self.checked_out if low <= id <= high]):
            found.append(array("Q", sorted(out)))

    def index_bytes(self) -> int:
        """Return the approximate memory used to track fairness keys and unique tasks."""
        return 0

    def count_between(self, low: int, high: int) -> int:
        """Return the number of waiting and in-flight messages with ids in [low, high]."""
        out = sum(low <= id <= high for id in self.checked_out)
        return out + self.count_waiting_between(low, high)
