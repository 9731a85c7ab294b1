"""The node-local shard for memory queues, which belong to this node's sessions.

This shard has no log or replicas, and applies commands as they arrive. It holds exclusive queues,
such as those for replies, remote control and events. A queue is lost when the node stops or its
session ends. Each queue has a length limit in case it is not consumed, and messages beyond the
limit are dropped.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import ClassVar, Protocol

import msgspec

from broker.core.shard.applied_entry import AppliedEntry
from broker.core.shard.machine import ShardMachine
from broker.core.shard.rate_clock import RateClock
from broker.wire import commands as c
from broker.wire.base import MEMORY_SHARD
from broker.wire.commands import command_id
from broker.wire.effects import Confirm, Effect
from broker.wire.features import NEWEST

_SWEEP_BODIES = 1000


class QueueLookup(Protocol):
    """The queue lookups that the memory shard needs."""

    def has_queue(self, queue: int) -> bool: ...
    def is_retired(self, queue: int) -> bool: ...
    def length(self, queue: int) -> int: ...
    def holds(self, queue: int, id: int) -> bool: ...


@dataclass(slots=True)
class MemoryShard:
    """An unreplicated shard: a state machine plus message bodies held in memory."""

    number: ClassVar[int] = MEMORY_SHARD
    machine: ShardMachine
    queues: QueueLookup  #: the state machine's queues
    messages_max: int  #: maximum messages per queue, excluding those in flight
    index: int = 0
    dropped: int = 0  #: number of messages dropped because their queue was full
    waiting: deque[c.AnyCommand] = field(default_factory=deque)
    """Commands to apply in the current loop iteration, in arrival order."""
    _bodies: dict[int, c.Enqueue] = field(default_factory=dict)
    _holders: dict[int, list[int]] = field(default_factory=dict)
    """The queues that may still hold each body. A queue is removed once it no longer does."""
    _sweep_at: int = _SWEEP_BODIES
    _changed: bool = False  #: whether commands were applied since the last sweep
    rate_clock: RateClock = field(init=False)

    def __post_init__(self) -> None:
        self.machine.features = NEWEST  # it has no replicas or log that could disagree
        self.rate_clock = RateClock(self.machine)

    def record_time(self, now_ms: int, steady_ms: int) -> None:
        """Put `TimeElapsed` ahead of the waiting commands if the shard's time is stopped."""
        if (elapsed := self.rate_clock.measure(now_ms, steady_ms)) is not None:
            self.waiting.appendleft(elapsed)
        self.rate_clock.record_entry(elapsed, steady_ms)

    def submit(self, command: c.AnyCommand) -> None:
        """Queue a command to be applied by `apply_next`."""
        self.waiting.append(command)

    def apply_next(self, now_ms: int, boot: int) -> AppliedEntry:
        """Apply the oldest waiting command as if it were a log entry of its own.

        The node's boot ID, `boot`, takes the place of the Raft term, because the shard does not
        survive a restart.
        """
        command = self.waiting.popleft()
        effects = self.apply(now_ms, command)
        return AppliedEntry(self.number, boot, self.index, [command], effects, True, self.message)

    def apply(self, now_ms: int, command: c.AnyCommand) -> list[Effect]:
        """Apply a command immediately and return its effects."""
        self.index += 1
        if isinstance(command, c.Enqueue):
            command = self._drop_unavailable_queues(command)
            if not command.queues:
                return [Confirm(command.session, command.seq)]
            id = command_id(self.index, 0)
            self._bodies[id], self._holders[id] = command, list(command.queues)
        effects = self.machine.apply(self.index, now_ms, [command])
        self._changed = True
        if isinstance(command, c.Enqueue):
            # Discard the body if the message was a duplicate and was not enqueued.
            self._release_bodies((command_id(self.index, 0),))
            if len(self._bodies) >= self._sweep_at:
                self.sweep()
        elif isinstance(command, c.Settle):
            self._release_bodies(command.ids)
        return effects

    def sweep(self) -> None:
        """Discard the bodies of all messages that are no longer in any queue.

        Messages can also leave through expiry, a length limit, queue deletion or a transfer, and no
        command identifies those. All bodies are therefore checked once a second, and whenever their
        number doubles.
        """
        if self._changed:
            self._changed = False
            self._release_bodies(tuple(self._bodies))
            self._sweep_at = 2 * len(self._bodies) + _SWEEP_BODIES

    def message(self, id: int) -> c.Enqueue:
        """Return the `Enqueue` command of a message."""
        return self._bodies[id]

    def _drop_unavailable_queues(self, command: c.Enqueue) -> c.Enqueue:
        has_queue, is_retired = self.queues.has_queue, self.queues.is_retired
        known = [queue for queue in command.queues if has_queue(queue) and not is_retired(queue)]
        queues = tuple(queue for queue in known if self.queues.length(queue) < self.messages_max)
        self.dropped += len(known) - len(queues)
        same = queues == command.queues
        return command if same else msgspec.structs.replace(command, queues=queues)

    def _release_bodies(self, ids: tuple[int, ...]) -> None:
        holds = self.queues.holds
        for id in ids:
            holders = self._holders.get(id)
            while holders and not holds(holders[-1], id):
                holders.pop()
                if not holders:
                    del self._bodies[id], self._holders[id]
