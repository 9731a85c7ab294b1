"""Selects the consumer that receives a queue's next message.

A queue's `Rotation` contains the consumers that have free prefetch capacity:

- `ranks` groups them by consumer priority. Each group, or rank, is served round-robin, and a
  consumer that regains capacity joins at the end.
- `first` is the highest-priority rank that is not empty. No other rank is served.
- `active` is the only consumer served if the queue uses a single active consumer. The oldest
  consumer of the highest priority is chosen, and it stays active until it is canceled.

If all consumers have the same priority, there is only one rank.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import msgspec

from broker.wire.base import convert_struct
from broker.wire.commands import Arguments
from broker.wire.settings import QueueSettings

COUNT_SHIFT = 4
COUNT_MAX = (1 << 20) - 1  #: delivery counts are capped at this value

Held = dict[int, int]
"""Maps the id of each in-flight message to its delivery state, packed into one integer.

The value is `since << SINCE_SHIFT | count << COUNT_SHIFT | priority`, where `since` is the index of
the log entry that delivered the message (below 2^40) and `count` is the number of deliveries.
"""


def delivery_count_of(held: int) -> int:
    """Extract the delivery count from a packed `Held` value."""
    return held >> COUNT_SHIFT & COUNT_MAX


@dataclass(slots=True, eq=False)  # compared by identity when searching a rotation
class Subscription:
    """A session's subscription to a queue, which may be active or canceled.

    A canceled subscription is called a former consumer. It has a prefetch window of 0, so it
    receives no more messages, and it is removed once its in-flight messages are settled. Messages
    that a session fetches individually also belong to a former consumer, although the session never
    subscribed.
    """

    session: int
    id: int
    queue: int
    window: int
    exclusive: bool = False
    priority: int = 0  #: higher priorities are served first
    arguments: Arguments | None = None
    held: Held = field(default_factory=dict)
    waiting: bool = False  #: whether the consumer is in its queue's rotation
    suspended_window: int = 0  #: the window to restore when its unresponsive session returns


class ConsumerState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of a consumer, which is part of its queue's state."""

    session: int
    id: int
    window: int
    exclusive: bool
    priority: int
    arguments: Arguments | None
    held: list[int]  #: message ids, ascending
    counts: list[int]  #: their `Held` values, in a flat list because there may be a million
    suspended_window: int = 0


def consumer_state(consumer: Subscription) -> ConsumerState:
    held = sorted(consumer.held)
    if held == list(consumer.held):  # the common case, and much faster
        counts = list(consumer.held.values())
    else:
        counts = [consumer.held[id] for id in held]
    return convert_struct(ConsumerState, consumer, held=held, counts=counts)


def restore_consumer(state: ConsumerState, queue: int) -> Subscription:
    held = dict(zip(state.held, state.counts, strict=True))
    return Subscription(
        state.session,
        state.id,
        queue,
        state.window,
        state.exclusive,
        state.priority,
        state.arguments,
        held,
        suspended_window=state.suspended_window,
    )


@dataclass(slots=True)
class Rotation:
    """The consumers of a queue that can accept messages, in delivery order."""

    single: bool = False
    paused: bool = False  #: no consumer is served
    active: Subscription | None = None
    first: deque[Subscription] = field(default_factory=deque)
    ranks: dict[int, deque[Subscription]] = field(default_factory=dict)

    def __iter__(self) -> Iterator[Subscription]:
        """Yield the consumers in delivery order."""
        for priority in sorted(self.ranks, reverse=True):
            yield from self.ranks[priority]

    def join(self, consumer: Subscription) -> None:
        """Add a consumer that has free prefetch capacity and is not yet in the rotation."""
        if self.paused or (self.single and consumer is not self.active):
            return
        consumer.waiting = True
        rank = self.ranks.get(consumer.priority)
        if rank is None:
            rank = self.ranks[consumer.priority] = deque()
        rank.append(consumer)
        if rank is not self.first and (
            not self.first or consumer.priority > self.first[0].priority
        ):
            self.first = rank

    def leave(self, consumer: Subscription) -> None:
        """Remove a consumer whose prefetch window is full or that was canceled."""
        consumer.waiting = False
        self.ranks[consumer.priority].remove(consumer)
        if not self.first:
            self.select_next_rank()

    def serve_next(self, consumer: Subscription) -> None:
        """Move a consumer to the front for one delivery. Call `select_next_rank` after it."""
        self.first = self.ranks[consumer.priority]
        self.first.remove(consumer)
        self.first.appendleft(consumer)

    def select_next_rank(self) -> None:
        """Select the highest consumer priority that still has a consumer with capacity."""
        if len(self.ranks) < 2:
            return
        for priority in sorted(self.ranks, reverse=True):
            if self.ranks[priority]:
                self.first = self.ranks[priority]
                return
            del self.ranks[priority]
        self.first = deque()

    def choose_active_consumer(self, consumers: Iterable[Subscription]) -> None:
        """Choose the single active consumer, if the queue uses that mode and has none.

        `consumers` must contain all of the queue's consumers, oldest first.
        """
        if not self.single or self.active is not None:
            return
        active: Subscription | None = None
        for consumer in consumers:
            if active is None or consumer.priority > active.priority:
                active = consumer
        self.active = active
        if active is not None and len(active.held) < active.window:
            self.join(active)

    def remove_consumer(self, consumer: Subscription) -> None:
        """Remove a canceled consumer, even if it is the single active consumer."""
        if consumer.waiting:
            self.leave(consumer)
        if self.active is consumer:
            self.active = None

    def configure(self, settings: QueueSettings, consumers: Iterable[Subscription]) -> None:
        """Apply the single-active-consumer and pause settings, rebuilding the rotation."""
        single, paused = settings.single_active, settings.paused
        if (single, paused) == (self.single, self.paused):
            return
        if single is not self.single:
            self.active = None
        self.single, self.paused = single, paused
        self.first, self.ranks = deque(), {}
        everybody = list(consumers)
        for consumer in everybody:
            consumer.waiting = False
        self.choose_active_consumer(everybody)
        for consumer in everybody:
            if not consumer.waiting and len(consumer.held) < consumer.window:
                self.join(consumer)

    def check(self, consumers: Iterable[Subscription]) -> None:
        """Assert the invariants that hold between two commands."""
        everybody = list(consumers)
        standing = list(self)
        assert len(standing) == len({id(each) for each in standing})
        assert bool(self.first) == bool(standing)
        assert not standing or self.first[0] is standing[0]
        assert (self.active is not None) == (self.single and bool(everybody))
        for consumer in everybody:
            free = len(consumer.held) < consumer.window
            served = not self.paused and (not self.single or consumer is self.active)
            assert consumer.waiting == (free and served) == (consumer in standing)
