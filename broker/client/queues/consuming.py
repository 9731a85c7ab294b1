"""Session component that passes deliveries to the application and sends their settlements.

To *settle* a message is to acknowledge, reject, requeue or release it. Settlements are batched into
one `SettleMessages` per queue, outcome and loop iteration.

A delivery is normally queued as an event for the application. If the prefetch limit has been
reached, it is *released* instead, which returns it to its queue without counting the delivery.

The broker may send a delivery twice, so the session ignores a delivery if:

- it comes from a former leader of the shard;
- the application already has the message; or
- the application has settled the message but the broker has not confirmed this yet, which means
  that the delivery was sent before the settlement arrived.

The last rule has exceptions. A requeued message whose delivery count has increased is a real
redelivery. A release does not increase the count, so a delivery of a released message is ambiguous
until the broker confirms the release. The session then sends `AttachSession` with the messages it
has, and the broker resends any others that are in flight to the session.

Whenever deliveries may have been lost, the session opens a *gap* and holds back later deliveries
until it is closed, so that the application receives messages in the order in which they were sent.
For example, if deliveries 6 and 7 are lost, the session holds back 8 and 9 and sends
`AttachSession`. The broker resends 6 and 7, and the application then receives 6, 7, 8 and 9.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from broker import protocol as p
from broker.client.queues.deliveries import (
    AUTO_ACK_DELAY_MS,
    COMPLETION_DELAY_MS,
    FETCH_CONSUMER_ID,
    NO_ACK_WINDOW,
    Consumer,
    ConsumerCancelled,
    Delivery,
    QueueCheckouts,
    ShardView,
    ShardViews,
)
from broker.client.queues.events import AUTO_ACK_BATCH, Events
from broker.client.queues.handover import Handover
from broker.client.queues.prefetch import ChannelWindow, ConsumerCredit
from broker.client.queues.start_marks import StartMarks
from broker.client.session.calls import Barrier, Call
from broker.client.session.core import MessageHandlers, SessionComponent
from broker.client.session.sender import Build, Refused, Sender
from broker.errors import RaftMQError
from broker.protocol import MEMORY_SHARD
from broker.wire.commands import Outcome
from broker.wire.queues import ATTACH_INCOMPLETE

IDS_MAX = 4_096
"""Maximum number of message ids in one `SettleMessages`."""
ENDS_BYTES_MAX = 256 << 10
"""Total size of `TaskEnd` records at which a `SettleMessages` is considered full."""
RANKS_KEPT = 10_000
"""Number of ordered queues beyond which a channel forgets the rank of a canceled consumer."""

_ACK, _REQUEUE, _RELEASE = int(Outcome.ACK), int(Outcome.REQUEUE), int(Outcome.RELEASE)
_BEGUN, _ENDED = int(Outcome.BEGUN), int(Outcome.ENDED)
_STARTS = (_BEGUN, int(Outcome.MARK), int(Outcome.UNMARK))  #: these leave a message in flight
_DECLINED = -1  #: stands in for an outcome in `QueueCheckouts.settling`


class ConsumerManager(SessionComponent):
    """Session component that tracks consumers and their in-flight messages."""

    def __init__(self, sender: Sender) -> None:
        self.events = Events()
        self.consumers: dict[int, Consumer] = {}
        self._sender = sender
        self._shards = ShardViews()
        self._resync: dict[int, None] = {}  #: ordered set of shards that need an `AttachSession`
        self._has_resynced = False  #: whether any `Resync` has arrived
        self._settling: dict[tuple[Consumer | None, QueueCheckouts, int], list[int]] = {}
        #: `TaskEnd` records for `_settling`
        self._ends: dict[tuple[QueueCheckouts, int], bytes] = {}
        #: operations to send once a message's final settlement is confirmed
        self._afterward: dict[tuple[QueueCheckouts, int], list[tuple[Build, Refused]]] = {}
        self._flush_at_ms: int | None = None  #: deadline for sending delayed settlements
        #: prefetch windows of the channels that have consumers
        self._windows: dict[ChannelWindow, None] = {}
        self.handover = Handover(
            self.events,
            self.consumers,
            self._shards,
            sender.lease_clock,
            self._send_windows,
            lambda deliveries: self.settle(deliveries, _RELEASE),
        )
        self.marks = StartMarks(sender.lease_clock, self._settle_start)

    # --- application calls ----------------------------------------------------------------

    def consume(self, call: Call, consumer: Consumer) -> None:
        """Start a consumer. `call` resolves once the queue has registered it."""
        self._flush_settlements()
        self.handover.stop_read_ahead(consumer.window)
        assert consumer.id not in self.consumers
        self.consumers[consumer.id] = consumer
        if not consumer.no_ack:
            consumer.credit = consumer.window.join()
            if (ranks := consumer.window.ranks) is not None:
                # A queue keeps its rank if its consumer ends and is started again.
                consumer.credit.rank = ranks.setdefault(consumer.queue, consumer.id)
            self._windows[consumer.window] = None
        self._subscribe(consumer, call)

    def cancel(self, call: Call, consumer: Consumer) -> None:
        """Cancel a consumer, and resolve `call` once its last delivery has arrived.

        If the consumer no longer exists, `call` is resolved immediately.
        """
        self._flush_settlements()
        if consumer.id not in self.consumers:
            call.resolve()
            return
        self._leave_window(consumer)
        if consumer.window.ranks and len(consumer.window.ranks) > RANKS_KEPT:
            consumer.window.ranks.pop(consumer.queue, None)
        if consumer.cancel is not None:
            Barrier(call, [consumer.cancel])
            return
        consumer.cancel = call
        if consumer.checkouts is not None:
            self._send_cancel(consumer, call)

    def get(self, call: Call, fetcher: Consumer) -> None:
        """Fetch one message from `fetcher.queue`. `call` resolves with a `Delivery` or None."""
        self._flush_settlements()

        def fetched(answer: p.Fetched | None) -> None:
            if answer is not None:
                self._on_fetched(call, fetcher, answer)

        self._sender.send(lambda seq: p.FetchMessage(seq, fetcher.queue), fetched, call=call)

    def abandon(self, call: Call, error: RaftMQError) -> None:
        """Abandon a fetch that timed out, releasing the message if one arrives."""
        if call.done and isinstance(call.value, Delivery):
            self.settle((call.value,), _RELEASE)
        call.fail(error)

    def set_prefetch(self, window: ChannelWindow, count: int, reads_ahead: bool = False) -> None:
        """Set a channel's prefetch limit (0 for none) and update its running consumers."""
        window.ahead.allowed = reads_ahead
        self._send_windows(window.resize(count))
        if not window.may_read_ahead:
            self.handover.stop_read_ahead(window)

    def settle(self, deliveries: Iterable[Delivery], outcome: int) -> None:
        """Queue a settlement with the given `outcome` for each of the deliveries.

        Deliveries that are no longer in flight are ignored.
        """
        settling = self._settling
        for delivery in deliveries:
            checkouts = delivery.checkouts
            id = delivery.message.id
            if checkouts.held.get(id) is not delivery:
                continue
            del checkouts.held[id]
            consumer = delivery.consumer
            credit = consumer.credit
            keeps_slot = outcome in _STARTS and consumer.window.counts_begun and delivery._has_slot
            if credit is not None and keeps_slot:
                credit.begun.add(delivery)
                self._send_window(consumer)  # before the settlement, or the shard would refill it
            elif credit is not None:
                self.handover.free_slot(delivery, outcome == _ACK)
                consumer.window.settle(credit)
                if outcome in _STARTS:
                    credit.slotless.add(delivery)
            if checkouts.lost:
                if credit is not None and not keeps_slot:
                    consumer.window.settle_confirmed(credit, 1)
                continue
            checkouts.settling[id] = (outcome, delivery.message.count)
            if delivery.end and outcome not in _STARTS:
                self._ends[checkouts, id] = delivery.end
            key = (None if keeps_slot else consumer, checkouts, outcome)
            ids = settling.get(key)
            if ids is None:
                settling[key] = [id]
            else:
                ids.append(id)

    def end(self, delivery: Delivery, outcome: int = _ENDED) -> None:
        """Queue the final settlement of a message that has been sent `BEGUN` or a start mark."""
        if outcome != _ENDED and self.marks.on_end(delivery):
            self._flush_settlements()
        self.handover.free_slot(delivery)
        checkouts, id = delivery.checkouts, delivery.message.id
        if not checkouts.lost:
            checkouts.settling[id] = (outcome, delivery.message.count)
            self._settling.setdefault((None, checkouts, outcome), []).append(id)
            if delivery.end:
                self._ends[checkouts, id] = delivery.end

    def _settle_start(self, delivery: Delivery, outcome: int) -> None:
        checkouts, id = delivery.checkouts, delivery.message.id
        if checkouts.held.get(id) is delivery:
            self.settle((delivery,), outcome)
        else:  # an earlier mark has freed its prefetch slot
            self._settling.setdefault((None, checkouts, outcome), []).append(id)

    def send_after_settlement(
        self, delivery: Delivery, operation: Build, fallback: Build | None = None
    ) -> None:
        """Send an operation once the broker has confirmed a message's final settlement.

        `fallback` is sent if the broker rejects the operation.
        """

        def refused(_: Exception) -> None:
            if fallback is not None:
                self._sender.send(fallback)

        key = delivery.checkouts, delivery.message.id
        self._afterward.setdefault(key, []).append((operation, refused))

    def start(self, delivery: Delivery) -> None:
        """Report that work on a message has started, for rate limiting."""
        if not delivery.checkouts.lost:
            self._sender.send(lambda seq: p.StartMessage(seq, *_delivery_identity(delivery)))

    def hold(self, delivery: Delivery, hold_ms: int, has_begun: bool) -> None:
        """Release a message and put its fairness key on hold, in a single operation."""
        self._flush_settlements()
        if not has_begun:
            self.settle((delivery,), _RELEASE)
        elif not delivery.checkouts.lost:
            self._release(delivery.checkouts, delivery.message)
        # Otherwise, the record would also go with the settlement of the message's next delivery.
        self._ends.pop((delivery.checkouts, delivery.message.id), None)
        details = (*_delivery_identity(delivery), hold_ms, delivery.end)
        self._send_instead(lambda seq: p.HoldMessage(seq, *details))
        self.handover.free_slot(delivery)
        self.handover.stop_read_ahead(delivery.consumer.window)  # the key may have buffered tasks

    def decline(self, delivery: Delivery, task: str, cause: int, wait_ms: int) -> None:
        """Return a task that this worker cannot run, so that it goes to other workers.

        The task often comes straight back for its last delivery, which the token identifies. After
        a release, that would suspend the shard's deliveries until the session had attached again.
        """
        self._flush_settlements()
        self.settle((delivery,), _DECLINED)
        if self._settling:
            delivery.checkouts.settling[delivery.message.id] = (_DECLINED, delivery.token)
        details = (*_delivery_identity(delivery), task, cause, wait_ms)
        self._send_instead(lambda seq: p.DeclineMessage(seq, *details))

    def _send_instead(self, operation: Callable[[int], p.AnyOperation]) -> None:
        """Send `operation` in place of the only queued settlement, if there is one."""
        if self._settling:
            (consumer, checkouts, outcome), ids = self._settling.popitem()
            answered = self._settlement_callback(consumer, checkouts, outcome, tuple(ids))
            self._sender.send(operation, answered, answered)

    def recover(self, window: ChannelWindow) -> None:
        """Requeue all of a channel's unacknowledged messages."""
        self.handover.stop_read_ahead(window)
        held = [
            delivery
            for view in self._shards.values()
            for checkouts in view.queues.values()
            for delivery in checkouts.held.values()
            if delivery.consumer.window is window
        ]
        self.settle(held, _REQUEUE)

    def close_channel(self, call: Call, window: ChannelWindow) -> None:
        """Cancel a channel's consumers and requeue its messages, then resolve `call`."""
        calls: list[Call] = []
        for consumer in [each for each in self.consumers.values() if each.window is window]:
            consumer.deaf = True
            ended = Call()
            self.cancel(ended, consumer)
            calls.append(ended)
        self.recover(window)
        self._flush_settlements()
        Barrier(call, calls)

    # --- session hooks --------------------------------------------------------------------

    def message_handlers(self) -> MessageHandlers:
        return {
            p.MessageDelivery: self._on_delivery,
            p.Fetched: lambda answer: self._sender.resolve(answer.seq, answer),
            p.Cancelled: self._on_cancelled,
        }

    def is_bound(self) -> bool:
        return bool(self.consumers)

    def before_request(self) -> None:
        self._flush_settlements()

    def close(self) -> None:
        self._flush_settlements()

    def finish_turn(self, in_service: bool) -> None:
        if self.events.taken:
            self.settle(self.events.drain_taken(), _ACK)
        self.marks.expire()
        for window in tuple(self._windows):
            if not (window.dirty or window.ahead.extra):
                continue
            self.handover.advance(window, in_service)
            self._send_windows(window.rebalance())
            if not window.credits:
                del self._windows[window]
        if self._settling and not self._can_delay_settlements():
            self._flush_settlements()
        if self._resync:
            self._flush_settlements()
            shards, self._resync = self._resync, {}
            for shard in shards:
                self._send_attach(shard)

    def due_ms(self, in_service: bool) -> int | None:
        due_ms = self._flush_at_ms
        if (at_ms := self.marks.due_ms()) is not None:
            due_ms = min(at_ms, due_ms or at_ms)
        for window in self._windows:
            if in_service and window.ahead.extra and (at_ms := self.handover.due_ms(window)):
                due_ms = min(at_ms, due_ms or at_ms)
        return due_ms

    def announce(self) -> None:
        if self.events.has_new_events:
            self.events.announce()

    def resumed(self, *, moved: bool) -> None:
        self._flush_settlements()
        for consumer in self.consumers.values():
            if consumer.checkouts is not None:
                self._open_gap(self._shards[consumer.checkouts.shard])
        for view in self._shards.values():
            if view.held_seq:
                self._open_gap(view)  # the deliveries triggered by `AttachSession` may be lost
        if moved:
            self._resync.pop(MEMORY_SHARD, None)
            self._reset_memory_queues()

    def on_resync(self, shard: int, term: int) -> None:
        self._has_resynced = True
        view = self._shards[shard]
        if term < view.term:
            return
        view.term = term
        if view.held_seq or any(
            consumer.checkouts is not None and consumer.checkouts.shard == shard
            for consumer in self.consumers.values()
        ):
            self._open_gap(view)

    def fail(self, error: RaftMQError) -> None:
        for consumer in self.consumers.values():
            if consumer.cancel is not None:
                consumer.cancel.fail(error)

    def ended(self) -> None:
        self.events.announce()

    def after_fork(self, error: RaftMQError) -> None:
        self.events.after_fork()

    # --- deliveries -----------------------------------------------------------------------

    def _on_delivery(self, message: p.MessageDelivery) -> None:
        view = self._shards[message.shard]
        if message.term < view.term:
            return
        if message.term > view.term:
            # Without an earlier term, only a `Resync` for another shard hints at a leader change.
            if view.term or (self._has_resynced and message.shard != MEMORY_SHARD):
                self._open_gap(view)  # the new leader's `Resync` was lost or delayed
            view.term = message.term
        checkouts = view.queues[message.queue]
        id = message.id
        if id in checkouts.held or (
            id in checkouts.settling and not self._is_redelivery(view, checkouts, message)
        ):
            return
        consumer = self.consumers.get(message.consumer)
        if consumer is None or consumer.deaf:
            if message.consumer != FETCH_CONSUMER_ID:
                self._release(checkouts, message)
            return
        credit, window = consumer.credit, consumer.window
        if credit is not None:
            self.handover.note_arrival(window, message)
            if not window.admit_delivery(credit):
                self._release(checkouts, message, consumer if window.is_ordered else None)
                return
        delivery = Delivery(consumer, checkouts, message)
        checkouts.held[id] = delivery
        if consumer.checkouts is None and not view.gap:
            self._open_gap(view)  # the reply to `Consume` was lost, so deliveries may be too
        if view.gap:
            view.behind[message.queue, id] = message
            return
        self.handover.offer(delivery)

    def _on_fetched(self, call: Call, fetcher: Consumer, message: p.Fetched) -> None:
        checkouts = self._shards[message.shard].queues[message.queue]
        delivery = Delivery(fetcher, checkouts, message)
        checkouts.held[message.id] = delivery
        if call.done:  # the caller has stopped waiting
            self.settle((delivery,), _RELEASE)
        else:
            call.resolve(delivery)
            if fetcher.no_ack:
                self.settle((delivery,), _ACK)

    def _is_redelivery(
        self, view: ShardView, checkouts: QueueCheckouts, message: p.MessageDelivery
    ) -> bool:
        outcome, count = checkouts.settling[message.id]
        if outcome == _DECLINED:
            return message.token > count
        if outcome == _RELEASE:
            checkouts.doubtful.add(message.id)
            view.gap = True  # `AttachSession` is sent once the release is confirmed
            view.behind[checkouts.queue, message.id] = message
        return outcome == _REQUEUE and message.count > count

    def _release(
        self,
        checkouts: QueueCheckouts,
        message: p.MessageDelivery | p.Fetched,
        consumer: Consumer | None = None,
    ) -> None:
        """Return a message to its queue without delivering it to the application.

        The message must not have been counted toward the prefetch limit. If `consumer` is given,
        the release counts among its unconfirmed settlements.
        """
        if consumer is not None and consumer.credit is not None:
            consumer.credit.settling += 1
        checkouts.settling[message.id] = (_RELEASE, message.count)
        self._settling.setdefault((consumer, checkouts, _RELEASE), []).append(message.id)

    # --- gaps -----------------------------------------------------------------------------

    def _open_gap(self, view: ShardView) -> None:
        """Hold back a shard's deliveries and ask it to resend any that may have been lost."""
        view.gap = True
        self._resync[view.number] = None

    def _send_attach(self, shard: int) -> None:
        """Send `AttachSession` with the messages and consumers that the session has on a shard.

        The shard resends all other messages that are in flight to the session, and reports the
        consumers that no longer exist.
        """
        view = self._shards.get(shard)
        if view is None:
            return
        if view.held_seq:
            self._sender.forget(view.held_seq)
        held = tuple(
            (checkouts.queue, id) for checkouts in view.queues.values() for id in checkouts.held
        )
        consumers = tuple(
            consumer.id
            for consumer in self.consumers.values()
            if consumer.checkouts is not None
            and consumer.checkouts.shard == shard
            and not consumer.cancel
        )

        def on_response(value: object) -> None:
            if view.held_seq == seq and value != ATTACH_INCOMPLETE:
                view.held_seq = 0
                if shard not in self._resync and not view.doubtful:
                    self._close_gap(view)

        seq = view.held_seq = self._sender.send(
            lambda seq: p.AttachSession(seq, shard, held, consumers), on_response, on_response
        )

    def _close_gap(self, view: ShardView) -> None:
        """Resume a shard's deliveries, starting with the held-back ones in their original order."""
        view.gap = False
        if view.behind:
            for delivery in view.held_back_deliveries():
                self.handover.offer(delivery)
            view.behind.clear()

    def _reset_memory_queues(self) -> None:
        """Reset the in-memory queues and resubscribe their consumers after a node change.

        These queues existed only on the previous node, so their messages are lost.
        """
        view = self._shards.pop(MEMORY_SHARD, None)
        if view is None:
            return
        self._close_gap(view)  # the old node will send no more deliveries
        for checkouts in view.queues.values():
            checkouts.lost = True
        for op in self._sender.operations():
            if not isinstance(op, p.SettleMessages | p.CreditConsumer | p.AttachSession | p.Cancel):
                continue
            if op.shard == MEMORY_SHARD:
                self._sender.resolve(op.seq)  # the old node will never respond
        for consumer in self.consumers.values():
            if consumer.checkouts is not None and consumer.checkouts.lost:
                consumer.checkouts = None
                if consumer.credit is not None:
                    consumer.credit.raising = True
                self._subscribe(consumer, None)

    # --- settlements ----------------------------------------------------------------------

    def _can_delay_settlements(self) -> bool:
        """Return whether the queued settlements can be delayed for batching.

        Nothing waits for a task completion, or for a few automatic acknowledgements in an exclusive
        queue, such as those of other workers' heartbeats. Sending them together with a later
        settlement saves the nodes a loop iteration.
        """
        delay_ms = AUTO_ACK_DELAY_MS
        for (consumer, checkouts, outcome), ids in self._settling.items():
            if outcome == _ENDED:
                delay_ms = COMPLETION_DELAY_MS
            elif not (
                outcome == _ACK
                and checkouts.shard == MEMORY_SHARD
                and consumer is not None
                and consumer.no_ack
                and len(ids) < AUTO_ACK_BATCH
                and not self._sender.is_node_draining
            ):
                return False
        now_ms = self._sender.lease_clock()
        if self._flush_at_ms is None or self._flush_at_ms > now_ms + delay_ms:
            self._flush_at_ms = now_ms + delay_ms
        return now_ms < self._flush_at_ms

    def _flush_settlements(self) -> None:
        """Send the queued settlements, batched by queue and outcome."""
        if not self._settling:
            return
        settling, self._settling = self._settling, {}
        known, self._ends, self._flush_at_ms = self._ends, {}, None
        for (consumer, checkouts, outcome), ids in settling.items():
            ends = [known.get((checkouts, id), b"") for id in ids] if known else []
            if outcome in _STARTS or not any(ends):
                ends = []
            for part in _settlement_slices(len(ids), ends):
                self._settle(consumer, checkouts, outcome, tuple(ids[part]), tuple(ends[part]))

    def _settle(
        self,
        consumer: Consumer | None,
        checkouts: QueueCheckouts,
        outcome: int,
        ids: tuple[int, ...],
        ends: tuple[bytes, ...],
    ) -> None:
        # A rejection means that the queue or the messages no longer exist. Only marks need to know.
        answered = self._settlement_callback(consumer, checkouts, outcome, ids)
        # With several consumers, another one may need the slot that the confirmation frees.
        may_wait = bool(ends) and (consumer is None or len(consumer.window.credits) == 1)
        shard, queue = checkouts.shard, checkouts.queue
        self._sender.send(
            lambda seq: p.SettleMessages(seq, shard, queue, outcome, ids, ends, may_wait),
            answered,
            answered,
        )

    def _settlement_callback(
        self,
        consumer: Consumer | None,
        checkouts: QueueCheckouts,
        outcome: int,
        ids: tuple[int, ...],
    ) -> Callable[[object], None]:
        """Return the callback that handles the broker's response to a settlement."""
        sent_ms = self._sender.lease_clock()
        on_mark = self.marks.on_send(checkouts, outcome, ids) if outcome in _STARTS else None

        def on_response(response: object) -> None:
            if on_mark is not None:
                on_mark(response)
            if consumer is not None and consumer.credit is not None:
                consumer.window.settle_confirmed(consumer.credit, len(ids))
                consumer.window.ahead.round_trips_ms.append(self._sender.lease_clock() - sent_ms)
            if checkouts.lost:
                return
            for id in ids if self._afterward and outcome not in _STARTS else ():
                for operation, refused in self._afterward.pop((checkouts, id), ()):
                    if outcome in (_ACK, _ENDED, Outcome.DROP):
                        self._sender.send(operation, refused=refused)
            settling = checkouts.settling
            for id in ids:
                mark = settling.get(id)
                if mark is not None and mark[0] == outcome:
                    del settling[id]
            if not checkouts.doubtful.isdisjoint(ids):
                checkouts.doubtful.difference_update(ids)
                self._open_gap(self._shards[checkouts.shard])
            if consumer is None or consumer.id not in self.consumers:
                self._drop_idle(checkouts)

        return on_response

    def _drop_idle(self, checkouts: QueueCheckouts) -> None:
        """Discard a queue's state if the session has no consumers or messages left there."""
        if checkouts.held or checkouts.settling or checkouts.doubtful:
            return
        view = self._shards.get(checkouts.shard)
        if (
            view is not None
            and view.queues.get(checkouts.queue) is checkouts
            and all(consumer.checkouts is not checkouts for consumer in self.consumers.values())
        ):
            del view.queues[checkouts.queue]

    # --- consumers ------------------------------------------------------------------------

    def _subscribe(self, consumer: Consumer, call: Call | None) -> None:
        """Send `Consume` for a consumer. `call` is None when resubscribing an existing one."""
        window = consumer.credit.window if consumer.credit is not None else NO_ACK_WINDOW

        def refused(_: object) -> None:
            if call is None:
                self._end_consumer(consumer)
            else:
                self._forget_consumer(consumer)

        seq = self._sender.send(
            lambda seq: p.Consume(
                seq,
                consumer.id,
                consumer.queue,
                window,
                consumer.exclusive,
                consumer.priority,
                consumer.arguments,
            ),
            lambda value: self._on_consume_accepted(consumer, window, value, seq),
            refused,
            call=call,
        )

    def _on_consume_accepted(self, consumer: Consumer, window: int, value: Any, seq: int) -> None:
        """Handle the response to a `Consume` that requested the prefetch window `window`."""
        shard, queue = value
        consumer.checkouts = self._shards[shard].queues[queue]
        if self._sender.was_resent(seq):
            self._open_gap(self._shards[shard])  # the first response and its deliveries may be lost
        credit = consumer.credit
        if credit is not None and not credit.left:
            if credit.window == window:
                consumer.window.window_confirmed(credit)
            else:
                self._send_window(consumer)  # the window changed before the shard was known
        if consumer.cancel is not None:
            self._send_cancel(consumer, consumer.cancel)

    def _send_cancel(self, consumer: Consumer, call: Call) -> None:
        assert consumer.checkouts is not None
        shard = consumer.checkouts.shard

        def on_response(_: object) -> None:
            self._forget_consumer(consumer)
            call.resolve()

        self._sender.send(
            lambda seq: p.Cancel(seq, shard, consumer.id), on_response, on_response, call=call
        )

    def _on_cancelled(self, answer: p.Cancelled) -> None:
        consumer = self.consumers.get(answer.consumer)
        if consumer is not None:
            self._end_consumer(consumer)

    def _end_consumer(self, consumer: Consumer) -> None:
        """Remove a consumer that the broker canceled. Its in-flight messages stay valid."""
        self._forget_consumer(consumer)
        if consumer.cancel is None:
            self.events.add(ConsumerCancelled(consumer))
        else:
            consumer.cancel.resolve()

    def _forget_consumer(self, consumer: Consumer) -> None:
        self._leave_window(consumer)  # may send windows, which looks up the consumer
        self.consumers.pop(consumer.id, None)
        if consumer.window_seq:
            self._sender.forget(consumer.window_seq)
        if consumer.checkouts is not None:
            view = self._shards.get(consumer.checkouts.shard)
            if view is not None and view.behind:
                # Release the held-back deliveries so that the next consumer gets them in order.
                ours = [each for each in view.held_back_deliveries() if each.consumer is consumer]
                self.settle(ours, _RELEASE)
            self._drop_idle(consumer.checkouts)

    # --- prefetch windows -----------------------------------------------------------------

    def _leave_window(self, consumer: Consumer) -> None:
        if consumer.credit is not None:
            self.handover.stop_read_ahead(consumer.window)
            consumer.window.leave(consumer.credit)

    def _send_windows(self, changed: list[ConsumerCredit]) -> None:
        if changed:
            consumers = {consumer.credit: consumer for consumer in self.consumers.values()}
            for credit in changed:
                self._send_window(consumers[credit])

    def _send_window(self, consumer: Consumer) -> None:
        """Send a consumer's prefetch window to its shard, replacing any unconfirmed update."""
        checkouts, credit = consumer.checkouts, consumer.credit
        assert credit is not None
        if checkouts is None or credit.left:
            return
        if consumer.window_seq:
            self._sender.forget(consumer.window_seq)
        shard, window = checkouts.shard, max(0, credit.window - len(credit.begun))

        def on_response(_: object) -> None:
            if consumer.window_seq == seq:
                consumer.window_seq = 0
                consumer.window.window_confirmed(credit)

        seq = consumer.window_seq = self._sender.send(
            lambda seq: p.CreditConsumer(seq, shard, consumer.id, window), on_response, on_response
        )


def _settlement_slices(count: int, ends: list[bytes]) -> Iterator[slice]:
    """Yield slices that split `count` settlements into operations within the size limits.

    `ends` has one `TaskEnd` record per settlement, or is empty.
    """
    start = size = 0
    for at, end in enumerate(ends, start=1):
        size += len(end)
        if size >= ENDS_BYTES_MAX or at - start == IDS_MAX:
            yield slice(start, at)
            start, size = at, 0
    for first in range(start, count, IDS_MAX):
        yield slice(first, first + IDS_MAX)


def _delivery_identity(delivery: Delivery) -> tuple[int, int, int, int]:
    """Return the (shard, queue, message id, token) that identify a delivery."""
    checkouts = delivery.checkouts
    return checkouts.shard, checkouts.queue, delivery.message.id, delivery.token
