"""Passes admitted deliveries to the application, or buffers them while a channel reads ahead.

    admitted --> (buffered) --> active --> (finished) --> settled

A delivery counts toward its channel's `capacity` in all of the first four states, which bounds the
buffered and the finished ones. It occupies one of the `limit` prefetch slots only while active.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from broker.client.queues.deliveries import (
    ACK_DELAY_MS,
    AHEAD_BYTES_MAX,
    Consumer,
    Delivery,
    ShardViews,
)
from broker.client.queues.events import Events
from broker.client.queues.prefetch import ChannelWindow, ConsumerCredit
from broker.client.queues.read_ahead import READ_AHEAD_MESSAGES, SHORT_PAUSE_MS, ShortTasks
from broker.protocol import MEMORY_SHARD, MessageDelivery
from broker.wire.commands import Outcome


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
        ahead = window.ahead
        if ahead.short is not None:
            if not _may_wait_behind_task(message):
                ahead.short.paused_until_ms = self.clock() + SHORT_PAUSE_MS
                self.stop_read_ahead(window)
            elif message.has_backlog or window.unsettled >= window.limit:
                # A small backlog, such as that of a few chains, fits into the window entirely.
                ahead.short.backlog_ms = self.clock()
        elif ahead.allowed:
            if _is_urgent_or_large(message):
                self.stop_read_ahead(window)
                ahead.restart_measurement(window.settled + window.unsettled)
            if not window.unsettled:
                ahead.begin(self.clock())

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
        if not delivery._has_slot:
            return
        delivery._has_slot = False
        window, message = delivery.consumer.window, delivery.message
        window.active -= 1
        window.dirty = True
        credit = delivery.consumer.credit
        if credit is not None and delivery in credit.begun:
            self.send_windows(window.end_begun(credit, delivery))
        if (short := window.ahead.short) is not None:
            assert isinstance(message, MessageDelivery)
            if has_run and _may_wait_behind_task(message):
                short.record_run(delivery._since_ms, self.clock(), had_backlog=message.has_backlog)
            else:
                short.restart()

    def advance(self, window: ChannelWindow, in_service: bool) -> None:
        """Fill free slots from the buffer, and start or stop read-ahead."""
        if window.ahead.short is not None:
            if in_service:  # otherwise, revocations of buffered tasks would not arrive
                self._advance_short(window, window.ahead.short)
        elif window.ahead.allowed:
            self._advance_fast(window, in_service)

    def due_ms(self, window: ChannelWindow) -> int | None:
        """Return when `advance` must run for a channel that is reading ahead."""
        ahead, now_ms = window.ahead, self.clock()
        if ahead.short is None:
            return now_ms + ACK_DELAY_MS if ahead.kept else None
        deadline_ms = _deadline_ms(window, ahead.short)
        return deadline_ms if deadline_ms > now_ms else now_ms + ACK_DELAY_MS  # delayed by a gap

    def stop_read_ahead(self, window: ChannelWindow) -> None:
        """Stop reading ahead and release the buffered messages."""
        ahead = window.ahead
        if ahead.short is not None:
            ahead.short.restart()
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
        ahead.restart_measurement(window.settled)

    def _advance_short(self, window: ChannelWindow, short: ShortTasks) -> None:
        extra, now_ms = window.ahead.extra, self.clock()
        if extra and now_ms >= _deadline_ms(window, short):
            if self._may_release(window):
                self.stop_read_ahead(window)
            return
        self._fill_slots(window)
        wanted = short.wanted(window.limit) if now_ms >= short.paused_until_ms else 0
        if wanted > extra and (extra or self._may_start(window)):
            short.backlog_ms = now_ms
            self.send_windows(window.extend(wanted))

    def _advance_fast(self, window: ChannelWindow, in_service: bool) -> None:
        ahead = window.ahead
        self._fill_slots(window)
        if ahead.extra and not (in_service and self._may_release(window)):
            return
        is_fast = ahead.is_fast(window.settled, self.clock(), has_more=window.unsettled > 0)
        if not (is_fast and window.may_read_ahead):
            self.stop_read_ahead(window)
        elif not ahead.extra and self._may_start(window):
            self.send_windows(window.extend(READ_AHEAD_MESSAGES))

    def _fill_slots(self, window: ChannelWindow) -> None:
        kept = window.ahead.kept
        while kept and not window.is_full:
            self._activate(window, kept.popleft())

    def _activate(self, window: ChannelWindow, delivery: Delivery) -> None:
        window.active += 1
        delivery._has_slot = True
        if window.ahead.short is not None:
            delivery._since_ms = self.clock()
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


def _deadline_ms(window: ChannelWindow, short: ShortTasks) -> int:
    kept = window.ahead.kept
    return short.deadline_ms(kept[0]._since_ms if kept else None)


def _is_urgent_or_large(message: MessageDelivery) -> bool:
    return message.priority > 0 or len(message.payload) > AHEAD_BYTES_MAX


def _may_wait_behind_task(message: MessageDelivery) -> bool:
    """Return whether a message may be buffered under a prefetch limit of one task per process.

    A buffered unique task would stop absorbing new calls, and a redelivered one may be poison.
    """
    return message.may_buffer and not (
        message.is_unique or message.ending or message.count > 1 or _is_urgent_or_large(message)
    )
