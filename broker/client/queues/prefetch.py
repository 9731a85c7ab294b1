"""Enforces a channel's prefetch limit by adjusting the window of each of its consumers.

In AMQP, prefetch limits the total number of unacknowledged messages across a channel's consumers.
Here each queue lives on a shard, which sees only the window of that queue's consumer, so the client
enforces the shared limit in two ways:

* Hard limit. A delivery that arrives while `unsettled` is at `limit` is released immediately
  instead of reaching the application. This is a *bounce*: the message returns to its position in
  the queue, and its delivery count does not increase.
* Windows. The client tunes the consumers' windows so that bounces are rare, and so that no slot
  stays free while some consumer's queue could fill it.

A channel's only consumer always has the whole limit as its window. With several consumers, the
client cannot tell which queues have messages, so the windows may add up to more than the limit:

    join    A new consumer's window is the number of free slots, but at least 1.
    full    When the channel fills up, windows shrink to the fair share (limit / consumers, at
            least 1), not to the number of messages held. Otherwise a queue with a long backlog
            would refill its slots indefinitely, and the client would never discover that other
            queues have messages. With a fair share, a bounce reveals this.
    bounce  The client closes the consumer's window (window = messages held) before releasing the
            message, or the shard would redeliver it immediately. The consumer is now *waiting*
            for a slot. While any consumer waits, the other windows shrink to limit / active
            consumers. If that is 0, as with prefetch 1 on two busy queues, the others are closed
            too and queue up behind it, which gives round-robin scheduling.
    raise   Unreserved free slots go first to waiting consumers in FIFO order, and then to
            consumers with full windows, starting with those that hold the fewest messages.

A free slot is *reserved* in two cases. After a settlement, it is reserved for that consumer until
the broker confirms the settlement, because the same queue usually refills it in the same frame.
After a window is raised, the new slots are reserved until the broker confirms the window. This
hysteresis lets two backlogged queues stabilize at limit/2 each without per-message adjustments, and
if one queue drains, the other gets its slots within one round trip. With no operations pending, no
slot is reserved and `rebalance` reopens closed windows, so no consumer starves.

With `ranks`, one rule replaces fair shares: the first consumer whose queue may have a backlog gets
every unreserved slot, and the windows of all later ones are closed. The window of an empty queue
stays open, so a delivery or a bounce reveals its next message.

The application never has more than `limit` messages, even while a shard uses a stale window.
Read-ahead raises the amount that these rules divide from `limit` to `capacity`; see `handover.py`.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from broker.client.queues.read_ahead import ReadAhead

UNLIMITED = 10_000
"""Effective limit for prefetch 0. AMQP treats 0 as unlimited, but client memory must be bounded."""
AMPLE_LIMIT = 32
"""Prefetch limit from which a consumer has enough messages without reading ahead."""


@dataclass(slots=True, eq=False)
class ConsumerCredit:
    """One consumer's share of its channel's prefetch window."""

    window: int  #: the latest window sent to the shard, plus the number of `begun` messages
    held: int = 0  #: messages admitted and not yet settled
    settling: int = 0  #: settlements that the broker has not confirmed
    raising: bool = True  #: a window increase is not yet confirmed
    waiting: bool = False  #: the window is closed and the consumer is waiting for a slot
    ending: bool = False  #: read-ahead has stopped, but the shard may still use the larger window
    left: bool = False
    rank: int = 0  #: see `ChannelWindow.ranks`
    begun: set[object] = field(default_factory=set)
    """Deliveries that still count as `held`, but that the shard has stopped counting."""
    slotless: set[Any] = field(default_factory=set)  #: begun deliveries that are not `held`


@dataclass(slots=True, eq=False)
class ChannelWindow:
    """Tracks a channel's prefetch limit and divides it among the channel's consumers.

    This class performs no I/O. The caller reports each event and then sends the window updates that
    `rebalance` returns.
    """

    limit: int = UNLIMITED
    unsettled: int = 0
    active: int = 0  #: unsettled messages that the application has received and not finished
    ahead: ReadAhead[Any] = field(default_factory=ReadAhead)
    """Read-ahead state. `Any` avoids a circular import of `Delivery`."""
    credits: list[ConsumerCredit] = field(default_factory=list)
    dirty: bool = False  #: `rebalance` may need to adjust windows
    bounces: int = 0  #: number of deliveries returned for exceeding the limit, for diagnostics
    ranks: dict[str, int] | None = None  #: if set, queues with a lower rank are drained first
    counts_begun: bool = False  #: a message acknowledged with `BEGUN` keeps its slot until it ends
    _waiting: deque[ConsumerCredit] = field(default_factory=deque)

    @property
    def is_full(self) -> bool:
        """Whether the prefetch limit has been reached."""
        return self.active >= self.limit

    @property
    def capacity(self) -> int:
        """Maximum number of unsettled messages."""
        return self.limit + self.ahead.extra

    @property
    def may_read_ahead(self) -> bool:
        """Whether read-ahead is enabled, for a pool or for a single consumer with a small limit."""
        return self.ahead.is_pool or (
            self.ahead.allowed and len(self.credits) == 1 and self.limit < AMPLE_LIMIT
        )

    @property
    def batches_acks(self) -> bool:
        """Whether the I/O thread polls for settlements, so that they need not wake it up."""
        return self.ahead.allowed and bool(self.ahead.kept)

    @property
    def is_ordered(self) -> bool:
        """Whether some of the channel's consumers take precedence over others."""
        return self.ranks is not None and len(self.credits) > 1

    def join(self) -> ConsumerCredit:
        """Add a consumer and return its initial share of the prefetch limit."""
        credit = ConsumerCredit(window=max(1, self.capacity - self.unsettled))
        self.credits.append(credit)
        return credit

    def leave(self, credit: ConsumerCredit) -> None:
        """Remove a consumer. Its messages count toward the limit until they are settled."""
        if not credit.left:
            credit.left = True
            self.credits.remove(credit)
            self._stop_waiting(credit)
            self.dirty = True

    def admit_delivery(self, credit: ConsumerCredit) -> bool:
        """Count a new delivery. Return False if it exceeds the limit and must be released."""
        if credit.ending or (credit.left and self.ahead.extra):
            return False  # it would overtake released messages, or be buffered for no consumer
        if self.unsettled >= self.capacity:
            self._bounce(credit)
            return False
        self.unsettled += 1
        credit.held += 1
        if self.unsettled >= self.capacity or credit.held >= credit.window:
            self.dirty = True
        return True

    def settle(self, credit: ConsumerCredit) -> None:
        """Record that the application has settled one of this consumer's messages."""
        assert credit.held > 0 and self.unsettled > 0
        self.unsettled -= 1
        credit.held -= 1
        credit.settling += 1
        self.dirty = True

    def settle_confirmed(self, credit: ConsumerCredit, count: int) -> None:
        assert credit.settling >= count
        credit.settling -= count
        self.dirty = True

    def end_begun(self, credit: ConsumerCredit, delivery: object) -> list[ConsumerCredit]:
        """Stop counting one of a consumer's `begun` messages, and return the shares to send."""
        credit.begun.remove(delivery)
        self.settle(credit)
        self.settle_confirmed(credit, 1)
        if credit.left or credit.waiting:
            return []
        credit.raising = True
        return [credit]

    def recount_begun(self, credit: ConsumerCredit) -> None:
        """Count a consumer's `slotless` messages as `begun`, which leaves the shard's window."""
        count = len(credit.slotless)
        credit.begun |= credit.slotless
        credit.slotless.clear()
        credit.held += count
        credit.window += count
        self.unsettled += count
        self.active += count
        self.dirty = True

    def window_confirmed(self, credit: ConsumerCredit) -> None:
        """Record that the broker has confirmed the consumer's latest window."""
        credit.raising = credit.ending = False
        self.dirty = True

    def resize(self, prefetch: int) -> list[ConsumerCredit]:
        """Set the prefetch limit (0 for none) and return the consumer shares that changed."""
        self.limit = prefetch if 0 < prefetch < UNLIMITED else UNLIMITED
        return self._fit_windows()

    def extend(self, extra: int) -> list[ConsumerCredit]:
        """Admit `extra` messages beyond the limit, and return the consumer shares that changed."""
        self.ahead.extra = extra
        return self._fit_windows()

    def retract(self) -> list[ConsumerCredit]:
        """Undo `extend` once the buffered messages are settled, and return the shares to send."""
        self.ahead.extra = 0
        self.dirty = True
        for credit in self.credits:
            credit.ending = True
            retained = credit.window if len(self.credits) == 1 else credit.held
            self._cut(credit, min(retained, credit.window, self.capacity))
            if not credit.window:
                self._start_waiting(credit)
        return list(self.credits)

    def _fit_windows(self) -> list[ConsumerCredit]:
        self.dirty = True
        changed = []
        alone = len(self.credits) == 1
        for credit in self.credits:
            window = min(self.capacity, credit.held + max(0, self.capacity - self.unsettled))
            if alone and window > credit.window:
                credit.window, credit.raising = window, True
                changed.append(credit)
            elif credit.window > self.capacity:
                self._cut(credit, self.capacity)
                changed.append(credit)
        return changed

    def rebalance(self) -> list[ConsumerCredit]:
        """Redistribute the prefetch limit and return the consumer shares that changed.

        The caller must send the window updates in the order returned.
        """
        self.dirty = False
        if self.is_ordered:
            return self._rebalance_in_order()
        if (
            len(self.credits) == 1
            and not self._waiting
            and self.credits[0].held < self.credits[0].window
        ):
            return []
        before = [(credit, credit.window) for credit in self.credits]
        if self._waiting:
            self._close_bounced_windows()
            self._shrink_for_waiting()
        elif self.unsettled >= self.capacity:
            self._trim()
        told = {id(credit): window for credit, window in before}
        cut = [credit for credit in self.credits if credit.window != told[id(credit)]]
        raised = self._distribute_free_slots()
        return cut + [credit for credit in raised if credit not in cut]

    def _rebalance_in_order(self) -> list[ConsumerCredit]:
        before = {credit: credit.window for credit in self.credits}
        self._close_bounced_windows()
        first = None
        for credit in sorted(self.credits, key=lambda credit: credit.rank):
            if first is not None:
                self._cut(credit, 0)
            elif credit.held + _reserved_slots(credit) >= credit.window:
                first = credit
        cut = [credit for credit in self.credits if credit.window != before[credit]]
        if first is None or (spare := self._spare_slots()) <= 0:
            return cut
        if first.waiting and first.settling:
            # A message that returns before its release is confirmed is ignored as a possible
            # duplicate, which would make its queue appear empty.
            return cut
        self._stop_waiting(first)
        self._open(first, _reserved_slots(first) + spare)
        return cut if first in cut else [*cut, first]

    def _spare_slots(self) -> int:
        return self.capacity - self.unsettled - sum(map(_reserved_slots, self.credits))

    def _bounce(self, credit: ConsumerCredit) -> None:
        self.bounces += 1
        self.dirty = True
        self._start_waiting(credit)

    def _start_waiting(self, credit: ConsumerCredit) -> None:
        if not credit.left and not credit.waiting:
            credit.waiting = True
            self._waiting.append(credit)

    def _close_bounced_windows(self) -> None:
        for credit in self._waiting:
            if credit.window != credit.held:
                self._cut(credit, min(credit.window, credit.held))

    def _shrink_for_waiting(self) -> None:
        """Shrink other windows to their fair share, to free a slot for a waiting consumer."""
        active = sum(
            1
            for credit in self.credits
            if credit.held or credit.settling or credit.waiting or credit.raising
        )
        share = self.capacity // active
        for credit in self.credits:
            # Skip consumers of empty queues. They use no slots, and closing their windows would
            # make them rotate through the waiting list indefinitely.
            busy = credit.held or credit.settling
            if busy and not credit.waiting and not credit.raising and credit.window > share:
                self._cut(credit, share)
                if not share:
                    credit.waiting = True
                    self._waiting.append(credit)

    def _trim(self) -> None:
        share = max(1, self.capacity // len(self.credits)) if self.credits else 1
        for credit in self.credits:
            fair = max(credit.held, share)
            if credit.window > fair:
                self._cut(credit, fair)

    def _distribute_free_slots(self) -> list[ConsumerCredit]:
        spare = self._spare_slots()
        raised: list[ConsumerCredit] = []
        while spare > 0 and self._waiting:
            amount = max(1, spare // len(self._waiting))
            credit = self._waiting.popleft()
            credit.waiting = False
            spare -= self._open(credit, amount)
            raised.append(credit)
        if spare > 0:
            at_end = sorted(
                (credit for credit in self.credits if self._has_full_window(credit)),
                key=lambda credit: credit.held,
            )
            for rank, credit in enumerate(at_end):
                if spare <= 0:
                    break
                amount = max(1, spare // (len(at_end) - rank))
                self._open(credit, _reserved_slots(credit) + amount)
                spare -= amount
                raised.append(credit)
        return raised

    def _has_full_window(self, credit: ConsumerCredit) -> bool:
        # During read-ahead, a busy consumer nearly always has unconfirmed settlements.
        return credit.held + (credit.settling if self.ahead.extra else 0) >= credit.window

    def _open(self, credit: ConsumerCredit, amount: int) -> int:
        credit.window = credit.held + amount
        credit.raising = True
        return amount

    def _cut(self, credit: ConsumerCredit, window: int) -> None:
        credit.window = window
        credit.raising = False

    def _stop_waiting(self, credit: ConsumerCredit) -> None:
        if credit.waiting:
            credit.waiting = False
            self._waiting.remove(credit)


def _reserved_slots(credit: ConsumerCredit) -> int:
    """Return how many free slots are reserved for a consumer because it may soon fill them."""
    room = credit.window - credit.held
    if room <= 0:
        return 0
    return room if credit.raising else min(room, credit.settling)
