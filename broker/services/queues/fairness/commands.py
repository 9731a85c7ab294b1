"""Applies fairness key commands to the queues of a shard."""

from typing import Final

from broker.core.shard.contract import Answer, Apply, Refusal
from broker.core.shard.machine import MISROUTED
from broker.errors import Code
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.fairness.purge import purge_step
from broker.services.queues.queue import Queue
from broker.services.queues.state import ShardQueues
from broker.wire import commands as c
from broker.wire.base import Command
from broker.wire.keys import DEFAULT_KEY_SETTINGS, KEYS_PER_QUEUE_MAX
from broker.wire.queues import REMOVED

TOO_MANY_KEYS: Final = (
    f"the queue has reached its limit of {KEYS_PER_QUEUE_MAX} fairness keys: "
    "use fewer keys or more queues"
)


def can_track_key(queue: Queue, key: str) -> bool:
    """Return whether a queue already tracks this fairness key or has capacity for another."""
    return not isinstance(queue, KeyedQueue) or queue.scheduler.can_track_key(key)


class KeyCommands:
    """The part of `QueueMachine` that applies `Start`, `Hold`, `KeyChange` and `KeyPurge`."""

    def __init__(self, state: ShardQueues) -> None:
        self._state = state

    def commands(self) -> dict[type[Command], Apply]:
        return {
            c.Start: self._start,
            c.Hold: self._hold,
            c.KeyChange: self._change,
            c.KeyPurge: self._purge,
        }

    def _queue_of(self, command: c.Start | c.Hold) -> Queue | None:
        """Return the message's queue if this delivery is still in flight to the session."""
        queue = self._state.queues.get(command.queue)
        holder = None if queue is None else queue.holder_of(command.id, command.token)
        return queue if holder is not None and holder.session == command.session else None

    def _start(self, command: c.Start) -> None:
        queue = self._queue_of(command)
        if isinstance(queue, KeyedQueue):
            queue.start(command.id)
            queue.deliver()

    def _hold(self, command: c.Hold) -> None:
        found = self._queue_of(command)
        if found is None:
            return
        queue = self._state.as_keyed_queue(found)
        if command.end and queue.ending_of(command.id) < REMOVED:  # else it has its final record
            queue.context.ledger.record_run_end(
                queue.vhost, queue.name, command.id, command.end, is_hold=True
            )
        queue.hold(command.id, command.hold_ms)
        queue.settle(command.session, c.Outcome.RELEASE, (command.id,))
        self._state.sessions[command.session].prune_former_consumers()
        queue.deliver()
        queue.drop_beyond_limits()

    def _change(self, command: c.KeyChange) -> Answer:
        found = self._state.queues.get(command.queue)
        if found is None or found.retired:
            return MISROUTED
        if not can_track_key(found, command.key):
            is_needless = command.settings in (None, DEFAULT_KEY_SETTINGS) and not command.hold_ms
            return None if is_needless else Refusal(Code.RESOURCE_EXHAUSTED, TOO_MANY_KEYS)
        queue = self._state.as_keyed_queue(found)
        queue.change(command.key, command.settings, command.hold_ms)
        queue.deliver()
        return None

    def _purge(self, command: c.KeyPurge) -> Answer:
        queue = self._state.queues.get(command.queue)
        if queue is None or queue.retired:
            return MISROUTED
        step = purge_step(queue, command.key, command.after, command.by)
        queue.deliver()  # a message that blocked delivery may have been removed
        return tuple(step)
