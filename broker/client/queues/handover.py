"""Passes admitted deliveries to the application, or buffers them while a channel reads ahead.

    admitted --> (buffered) --> active --> (finished) --> settled

A delivery counts toward its channel's `capacity` in all of the first four states, which bounds the
buffered and the finished ones. It occupies one of the `limit` prefetch slots only while active.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from broker.client.queues.deliveries import ACK_DELAY_MS, Consumer, Delivery, ShardViews
from broker.client.queues.events import Events
from broker.client.queues.prefetch import ChannelWindow, ConsumerCredit
from broker.client.queues.read_ahead import BYTES_MAX, EXTRA_MAX, WAIT_MS_MAX
from broker.protocol import MEMORY_SHARD, MessageDelivery
from broker.wire.commands import Outcome
from broker.wire.queues import REMOVED

PAUSE_MS = 50
"""Time without read-ahead in which a released message that may not be buffered can return."""


@dataclass(slots=True, eq=False)
class Handover:
    """The part of `ConsumerManager` that fills prefetch slots, and starts and stops read-ahead."""

    events: Events
    consumers: Mapping[int, Consumer]
    shards: ShardViews
    clock: Callable[[], int]
    send_windows: Callable[[list[ConsumerCredit]], None]
    release: Callable[[list[Delivery]], None]

    def note_arrival(self, window: ChannelWindow, message: MessageDelivery) -> None:
        """Update read-ahead for a message that is about to be admitted."""
        if not window.may_read_ahead:
            return
        ahead, size = window.ahead, len(message.payload)
        # A small backlog, such as that of a few chains, fits into the window entirely.
        is_extra = ahead.extra > 0 and window.unsettled >= window.limit
        is_removed = message.ending >= REMOVED  # the shard does not report a backlog of these
        ahead.record_arrival(size, has_backlog=message.has_backlog or is_extra or is_removed)
        if size * ahead.extra > BYTES_MAX or not _may_buffer(window, message):
            ahead.backlog, ahead.paused_until_ms = 0, self.clock() + PAUSE_MS
            self.stop_read_ahead(window)

    def offer(self, delivery: Delivery) -> None:
        """Pass a delivery to the application, or buffer it until a slot is free."""
        window = delivery.consumer.window
        if delivery.consumer.credit is None:
            self.events.add(delivery)
        elif window.ahead.extra and (window.ahead.kept or window.is_full):
            delivery._since_ms = self.clock()
            window.ahead.kept.append(delivery)
        else:
            self._activate(window, delivery)

    def free_slot(self, delivery: Delivery, has_run: bool = True) -> None:
        """Free the slot of a delivery, which stays in flight until it is settled. Idempotent."""
        window, credit = delivery.consumer.window, delivery.consumer.credit
        if not delivery._has_slot:
            if credit is not None:
                credit.slotless.discard(delivery)
            return
        delivery._has_slot = False
        window.active -= 1
        window.dirty = True
        if credit is not None and delivery in credit.begun:
            self.send_windows(window.end_begun(credit, delivery))
        if window.ahead.is_pool and not has_run and delivery.message.ending < REMOVED:
            window.ahead.backlog = 0  # the process may still be busy
        elif window.may_read_ahead:
            window.ahead.record_run(delivery._since_ms, self.clock())

    def count_begun(self, window: ChannelWindow, is_on: bool) -> None:
        """Set whether begun messages occupy slots. Those that are running get theirs back."""
        window.counts_begun = is_on
        if not is_on:
            return
        self.stop_read_ahead(window)
        for credit in window.credits:
            for delivery in credit.slotless:
                delivery._has_slot = True
            window.recount_begun(credit)

    def advance(self, window: ChannelWindow, in_service: bool) -> None:
        """Fill free slots from the buffer, and start, extend or stop read-ahead."""
        # While disconnected, revocations of buffered tasks would not arrive.
        if not (in_service and window.may_read_ahead):
            return
        ahead, now_ms = window.ahead, self.clock()
        if ahead.extra and (due_ms := _deadline_ms(window)) is not None and now_ms >= due_ms:
            if self._may_release(window):
                self.stop_read_ahead(window)
            return
        while ahead.kept and not window.is_full:
            self._activate(window, ahead.kept.popleft())
        wanted = ahead.wanted(window.limit, now_ms) if ahead.extra < EXTRA_MAX else 0
        if wanted > ahead.extra and (ahead.extra or self._may_start(window)):
            ahead.progress_ms = now_ms
            self.send_windows(window.extend(wanted))

    def due_ms(self, window: ChannelWindow) -> int | None:
        """Return when `advance` must run for a channel that is reading ahead."""
        deadline_ms, now_ms = _deadline_ms(window), self.clock()
        if deadline_ms is None:
            return None
        if deadline_ms <= now_ms:
            return now_ms + ACK_DELAY_MS  # delayed by a gap
        return min(deadline_ms, now_ms + ACK_DELAY_MS) if window.batches_acks else deadline_ms

    def stop_read_ahead(self, window: ChannelWindow) -> None:
        """Stop reading ahead and release the buffered messages."""
        ahead = window.ahead
        if not ahead.extra:
            return
        kept = list(ahead.kept)
        ahead.kept.clear()
        for view in self.shards.values():
            behind = view.held_back_deliveries()
            kept += (each for each in behind if each.consumer.credit in window.credits)
        # The releases are only queued. The smaller windows must reach the shards before them, or
        # the released messages would come straight back.
        self.release(kept)
        self.send_windows(window.retract())

    def _activate(self, window: ChannelWindow, delivery: Delivery) -> None:
        window.active += 1
        delivery._has_slot = True
        delivery._since_ms = window.ahead.progress_ms = self.clock()
        self.events.add(delivery)

    def _consumers_of(self, window: ChannelWindow) -> list[Consumer]:
        return [each for each in self.consumers.values() if each.credit in window.credits]

    def _may_release(self, window: ChannelWindow) -> bool:
        """Return whether any of the channel's replicated queues has no gap in its deliveries.

        Releasing the buffer during a gap can reorder messages, but a shard that is unavailable must
        not delay the messages of other shards.
        """
        return any(
            each.checkouts is not None
            and each.checkouts.shard != MEMORY_SHARD
            and not self.shards[each.checkouts.shard].gap
            for each in self._consumers_of(window)
        )

    def _may_start(self, window: ChannelWindow) -> bool:
        """Return whether the channel allows extra messages, and they would overtake no others."""
        if window.is_ordered or window.counts_begun:
            return False
        if any(credit.ending for credit in window.credits) or not self._may_release(window):
            return False
        # Several consumers bounce messages all the time, and so have no strict order to preserve.
        return len(window.credits) > 1 or not any(
            outcome == Outcome.RELEASE
            for each in self._consumers_of(window)
            if each.checkouts is not None
            for outcome, _ in each.checkouts.settling.values()
        )


def _deadline_ms(window: ChannelWindow) -> int | None:
    """Return when read-ahead must stop, or None while a free slot is waiting for the broker."""
    ahead = window.ahead
    if ahead.kept:
        buffered_ms: int = ahead.kept[0]._since_ms
        return min(buffered_ms, ahead.progress_ms) + WAIT_MS_MAX
    if not ahead.backlog:
        return 0
    is_pending = window.unsettled > window.active or any(each.settling for each in window.credits)
    return None if is_pending and not window.is_full else ahead.progress_ms + WAIT_MS_MAX


def _may_buffer(window: ChannelWindow, message: MessageDelivery) -> bool:
    """Return whether a message may wait at the end of the buffer."""
    ahead = window.ahead
    if message.priority and any(
        each.priority < message.priority and each.consumer.id == message.consumer
        for each in ahead.kept
    ):
        return False  # only the shard can order them, as that depends on the queue's settings
    if ahead.allowed or message.ending >= REMOVED:
        return True
    # A buffered unique task would stop absorbing new calls, and a redelivered one may be poison.
    return message.may_buffer and not (message.is_unique or message.ending or message.count > 1)
