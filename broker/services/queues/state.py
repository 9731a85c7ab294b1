"""The state of one shard's queues: the queues, each session's consumers, and due times."""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from broker.core.shard.contract import Context, MachineState
from broker.core.shard.incremental_encoding import defer_binary
from broker.core.structures.due_times import QueueTimers
from broker.services.queues.checkpoint import QueueState, queue_state, restore_queue
from broker.services.queues.consumers import (
    Subscription,
)
from broker.services.queues.fairness.checkpoint import restore_scheduler
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.finalize.pending import (
    ShardFinalizations,
    finalizations_state,
    restore_finalizations,
)
from broker.services.queues.pending_transfers import PendingTransfers
from broker.services.queues.queue import Queue
from broker.services.queues.step_ids import StepIndex
from broker.services.queues.task_keys import TaskKeyLog, restore_task_key_log
from broker.services.queues.unique.calls import restore_unique_calls
from broker.services.queues.unique.unique_queue import UniqueQueue
from broker.wire.key_limits import NO_LIMITS
from broker.wire.queues import ConsumersSuspend


@dataclass(slots=True)
class SessionConsumers:
    """The active and former consumers of one session."""

    id: int  #: session id
    consumers: dict[int, Subscription] = field(default_factory=dict)
    former_consumers: dict[tuple[int, int], Subscription] = field(default_factory=dict)
    """Unsubscribed consumers that have in-flight messages, by (queue, consumer id)."""

    def all(self) -> tuple[Subscription, ...]:
        """Return the active and the former consumers."""
        return (*self.consumers.values(), *self.former_consumers.values())

    def prune_former_consumers(self) -> None:
        """Remove the former consumers that no longer have in-flight messages."""
        for key in [
            key
            for key, former_consumer in self.former_consumers.items()
            if not former_consumer.held
        ]:
            del self.former_consumers[key]


@dataclass(slots=True)
class ShardQueues:
    """The state shared by all queue commands on a shard."""

    context: Context
    transfers: PendingTransfers = field(default_factory=PendingTransfers)
    due_queues: QueueTimers = field(default_factory=QueueTimers)
    rate_timers: QueueTimers = field(default_factory=QueueTimers)
    keys: TaskKeyLog = field(default_factory=TaskKeyLog)
    ends: ShardFinalizations = field(init=False)
    steps: StepIndex = field(init=False)
    queues: dict[int, Queue] = field(default_factory=dict)
    sessions: dict[int, SessionConsumers] = field(default_factory=dict)
    keyed: dict[int, None] = field(default_factory=dict)
    """Ids of the keyed queues that the current entry has changed."""

    def __post_init__(self) -> None:
        self.ends = ShardFinalizations(self.keys)
        self.steps = StepIndex(self.context)

    def session(self, id: int) -> SessionConsumers:
        """Return a session's consumers, without adding the session to `sessions`.

        A session is added only when it first subscribes or fetches a message. Neither happens on
        the metadata shard. A session added there would never be removed, because that shard does
        not notify this object when a session closes.
        """
        return self.sessions.get(id) or SessionConsumers(id)

    def suspend_consumers(self, command: ConsumersSuspend) -> None:
        for session in command.sessions:
            for consumer in self.session(session).consumers.values():
                if window := consumer.window:
                    self.queues[consumer.queue].set_window(consumer, 0)
                    consumer.suspended_window = window

    def resume_consumers(self, session: SessionConsumers) -> None:
        for consumer in session.consumers.values():
            if consumer.suspended_window:
                queue = self.queues[consumer.queue]
                queue.set_window(consumer, consumer.suspended_window)
                queue.deliver()

    def as_keyed_queue(self, queue: Queue) -> KeyedQueue:
        """Convert a queue to a `KeyedQueue` if needed. The argument must not be used afterward."""
        if not isinstance(queue, KeyedQueue):
            queue = self.queues[queue.id] = KeyedQueue(queue, self.keyed)
        return queue

    def as_unique_queue(self, queue: Queue) -> UniqueQueue:
        """Convert a queue to a `UniqueQueue` if needed. The argument must not be used afterward."""
        if not isinstance(queue, UniqueQueue):
            scheduler = queue.scheduler if isinstance(queue, KeyedQueue) else None
            queue = self.queues[queue.id] = UniqueQueue(queue, self.keyed, scheduler)
        return queue

    def end_entry(self) -> None:
        """Run end-of-entry cleanup on the keyed queues that the current entry changed."""
        for uid in self.keyed:
            if isinstance(queue := self.queues.get(uid), KeyedQueue):
                self.queues[uid] = queue.end_entry()
        self.keyed.clear()

    def process_due(self, limit: int) -> None:
        """Process about `limit` messages that are due or expired, leaving the rest for later."""
        now = self.context.now_ms
        due: list[tuple[int, int]] = []
        for uid in {*self.due_queues.take(now), *self.rate_timers.take(self.context.rate_ms)}:
            queue = self.queues.get(uid)
            if queue is not None and (at := queue.next_timer()) is not None:
                due.append((at, uid))
        # `take` returns every queue that is due, but may add others from outdated timers, which
        # differ between replicas. For determinism, sort by the actual due times.
        for at, uid in sorted(due):
            queue = self.queues[uid]
            if at <= now and limit > 0:
                limit -= queue.process_due(limit)
            queue.schedule_timers()

    def next_due_of(self, uid: int) -> int | None:
        """Return a queue's next due time, or None if nothing is due or the queue is gone."""
        queue = self.queues.get(uid)
        return None if queue is None else queue.next_due()

    def next_rate_due_of(self, uid: int) -> int | None:
        queue = self.queues.get(uid)
        return None if queue is None else queue.next_rate_due()

    # --- checkpoints ----------------------------------------------------------------------

    def save(self) -> dict[str, Any]:
        """Return the queue-related fields of `MachineState`."""
        return {
            "queues": [queue_state(queue) for queue in self.queues.values()],
            "transfers": list(self.transfers.by_number.values()),
            "next_transfer": self.transfers.next,
            "keys": defer_binary(self.keys.capture(), self.keys.packed_bytes),
            "ends": finalizations_state(self.ends),
            "steps": self.steps.save(),
        }

    def save_session(self, session: int) -> dict[str, Any]:
        """Return the queue-related fields of a session's `SessionState`."""
        found = self.sessions.get(session)
        if found is None:
            return {}
        consumers = [(consumer.queue, consumer.id) for consumer in found.consumers.values()]
        return {"consumers": consumers, "former_consumers": list(found.former_consumers)}

    def load(self, saved: MachineState) -> None:
        """Replace the state in place with the contents of a checkpoint."""
        self.transfers.load(saved.next_transfer, saved.transfers)
        self.due_queues.clear()
        self.rate_timers.clear()
        self.keys = restore_task_key_log(saved.keys) if saved.keys else TaskKeyLog()
        self.ends = restore_finalizations(saved.ends, self.keys)
        self.steps = StepIndex(self.context, saved.steps)
        self.queues.clear()
        self.sessions.clear()
        former_consumers: dict[tuple[int, int, int], Subscription] = {}
        for state in _decoder.decode(saved.queues):
            queue, kept = restore_queue(
                state, self.context, self.transfers, self.due_queues, self.rate_timers, self.ends
            )
            if state.scheduler is not None:
                scheduler = restore_scheduler(state.scheduler, queue.settings.limits or NO_LIMITS)
                if state.unique is None:
                    queue = KeyedQueue(queue, self.keyed, scheduler)
                else:
                    calls = restore_unique_calls(state.unique)
                    queue = UniqueQueue(queue, self.keyed, scheduler, calls)
                queue.schedule_timers()
            self.queues[state.id] = queue
            former_consumers.update(
                {
                    (former_consumer.session, state.id, former_consumer.id): former_consumer
                    for former_consumer in kept
                }
            )
        for each in saved.sessions:
            if each.consumers or each.former_consumers:
                session = self.sessions[each.id] = SessionConsumers(each.id)
                for uid, id in each.consumers:
                    session.consumers[id] = self.queues[uid].consumers[each.id, id]
                for uid, id in each.former_consumers:
                    session.former_consumers[uid, id] = former_consumers[each.id, uid, id]

    def check(self) -> None:
        """Assert the invariants that hold between two entries."""
        self.transfers.check()
        self.steps.check()
        for pending in self.ends.by_name.values():
            pending.check()
        for queue in self.queues.values():
            queue.check()
            assert not any(map(queue.holds, self.transfers.ids(queue.id)))
            for holder in (*queue.consumers.values(), *queue.former_consumers()):
                assert holder in self.sessions[holder.session].all()
        for session in self.sessions.values():
            assert all(
                former_consumer.held for former_consumer in session.former_consumers.values()
            )
            for holder in session.all():
                checked_out = self.queues[holder.queue].checked_out
                assert all(checked_out[id] is holder for id in holder.held)


_decoder = msgspec.msgpack.Decoder(list[QueueState])
