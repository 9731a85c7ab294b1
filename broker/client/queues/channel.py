"""`Channel`: a group of consumers that share one prefetch limit."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from broker import protocol as p
from broker.client.queues.consuming import Consuming
from broker.client.queues.deliveries import FETCHER, Consumer, Delivery
from broker.client.queues.keys import hold_ms_of
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.client.session.checks import (
    check_name,
    check_sendable,
)
from broker.client.session.io_thread import IoThread
from broker.client.session.session import Session
from broker.errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
)
from broker.wire.commands import Outcome
from broker.wire.plain_values import plain

_consumer_ids = count(FETCHER + 1)  # unique in the process, and so in each session


class Channel:
    """Consumes, fetches and settles messages. `Client.channel` creates it.

    All consumers of a channel share its prefetch limit. A channel ends with the client's session.
    """

    def __init__(self, client: Session, io: IoThread) -> None:
        self.client: Any = client  #: the `Client` that made it
        self.closed = False
        self._io = io
        self._consuming = io.part(Consuming)
        self._window = ChannelWindow()
        self._fetchers: dict[tuple[str, bool], Consumer] = {}

    @property
    def is_open(self) -> bool:
        """Whether the channel can be used: neither it nor the client's session has ended."""
        return not self.closed and self._io.error is None

    def set_prefetch(self, count: int, *, read_ahead: bool = False) -> None:
        """Limit how many unsettled messages the consumers of this channel may hold together.

        count: 0 means no limit. The new limit applies at once, also to running consumers. The
        method does not wait.

        read_ahead: while the channel's only consumer takes less than 3 ms for a message, the client
        fetches 32 messages more than the limit. It returns them if a message takes longer.
        """
        count = plain(count)
        if type(count) is not int or count < 0:
            raise InvalidArgument(
                f"prefetch is {count!r}; it must be a number of messages, or 0 for no limit"
            )
        io = self._live()
        io.submit(self._consuming.set_prefetch, self._window, count, read_ahead)

    def consume(
        self,
        queue: str,
        *,
        on_delivery: Callable[[Delivery], object] | None = None,
        on_cancel: Callable[[Consumer], object] | None = None,
        no_ack: bool = False,
        tag: str | None = None,
        exclusive: bool = False,
        priority: int = 0,
        arguments: dict[str, Any] | None = None,
        timeout: float | None = None,
    ) -> Consumer:
        """Start a consumer. Its deliveries arrive as events of the client.

        no_ack: messages are settled as soon as the application gets them, and do not count for the
        prefetch limit. The method raises the broker's refusal, or `DeadlineExceeded`; in the latter
        case, the client cancels the consumer again.
        """
        check_name("queue", queue)
        check_sendable(p.Consume(0, 0, queue, 1, exclusive, priority, arguments))
        io = self._live()
        id = next(_consumer_ids)
        consumer = Consumer(
            id=id,
            queue=queue,
            channel=self,
            tag=f"c{id}" if tag is None else tag,
            window=self._window,
            no_ack=no_ack,
            exclusive=exclusive,
            priority=priority,
            arguments=arguments,
            on_delivery=on_delivery,
            on_cancel=on_cancel,
        )
        call = Call()
        io.submit(self._consuming.consume, call, consumer)
        try:
            io.wait(call, self._seconds(timeout))
        except BaseException:  # also after an interrupt: the caller has no consumer to cancel
            if not call.done or call.error is None:
                consumer.deaf = True
                io.submit(self._consuming.cancel, Call(), consumer)
            raise
        return consumer

    def cancel(self, consumer: Consumer, timeout: float | None = None) -> None:
        """End a consumer, and wait until its last delivery is among the client's events.

        After `DeadlineExceeded`, the client goes on ending the consumer.
        """
        io = self._live()
        call = Call()
        io.submit(self._consuming.cancel, call, consumer)
        io.wait(call, self._seconds(timeout))

    def get(
        self, queue: str, no_ack: bool = False, timeout: float | None = None
    ) -> Delivery | None:
        """Fetch one message; None: the queue has no ready message."""
        check_name("queue", queue)
        io = self._live()
        fetcher = self._fetchers.get((queue, no_ack))
        if fetcher is None:
            fetcher = Consumer(FETCHER, queue, self, "", self._window, no_ack)
            self._fetchers[queue, no_ack] = fetcher
        call = Call()
        io.submit(self._consuming.get, call, fetcher)
        try:
            delivery: Delivery | None = io.wait(call, self._seconds(timeout))
        except DeadlineExceeded as error:
            io.submit(self._consuming.abandon, call, error)
            raise
        return delivery

    def settle(self, deliveries: Iterable[Delivery], outcome: Outcome) -> None:
        """Settle messages of this channel. Any thread may call this method, and it does not wait.

        The client repeats the settlement until the broker has confirmed it. Messages that were
        settled before are ignored.
        """
        io, ahead = self._live(), self._window.ahead
        if not ahead.kept or len(self._consuming.events.queue) <= self._window.limit // 2:
            io.submit(self._consuming.settle, tuple(deliveries), int(outcome))
            return
        # A fast consumer settles the next message in a moment. One turn then handles both.
        io.submit_later(self._consuming.settle, tuple(deliveries), int(outcome))
        if not ahead.kept:
            io.wake_up()  # the session's thread may have gone to sleep for longer meanwhile

    def begin(self, delivery: Delivery) -> None:
        """Settle a message because work on it begins. Nobody repeats the work.

        The message frees its place in the prefetch limit, but the broker keeps it until `end`. If
        this session ends before, another consumer gets the message as `is_lost`. Call this only if
        `delivery.message.may_begin`. It does not wait.
        """
        self._live().submit(self._consuming.settle, (delivery,), int(Outcome.BEGUN))

    def end(self, delivery: Delivery, outcome: Outcome = Outcome.ENDED) -> None:
        """Note that the work on a message is over for which `begin` was called.

        outcome: `REQUEUE`, `DROP` and `RELEASE` treat the message as `settle` does.
        """
        self._live().submit(self._consuming.end, delivery, int(outcome))

    def start(self, delivery: Delivery) -> None:
        """Note that the work on a message begins now, for the rates of its queue and its key.

        Without this or `begin`, a message counts for them until a window after it is settled. The
        method does not wait.
        """
        if delivery.message.is_counted:
            self._live().submit(self._consuming.start, delivery)

    def hold(self, delivery: Delivery, seconds: float, *, has_begun: bool = False) -> None:
        """Return a message to its place, and let its key wait for so long. Other keys go on.

        The delivery does not count for the queue's delivery limit. has_begun: `begin` was called,
        and this is in place of `end`. The method does not wait. It raises `InvalidArgument` unless
        `delivery.message.may_hold`.
        """
        if not delivery.message.may_hold:
            raise InvalidArgument(
                "the message cannot hold its key: it was fetched, or a node runs an older version"
            )
        self._live().submit(self._consuming.hold, delivery, hold_ms_of(seconds), has_begun)

    def recover(self) -> None:
        """Requeue all messages that this channel holds. The method does not wait."""
        io = self._live()
        io.submit(self._consuming.recover, self._window)

    def close(self, timeout: float | None = None) -> None:
        """Cancel the consumers, and requeue all messages that the channel holds. Idempotent.

        After `DeadlineExceeded`, the client goes on closing the channel.
        """
        if self.closed:
            return
        self.closed = True
        io = self._io
        if io.error is not None:
            return
        call = Call()
        io.submit(self._consuming.close_channel, call, self._window)
        io.wait(call, self._seconds(timeout))

    def _live(self) -> IoThread:
        io = self._io
        if io.error is not None:
            io.check()
        if self.closed:
            raise ClientClosed("the channel is closed")
        return io

    def _seconds(self, timeout: float | None) -> float:
        return float(self.client.timeout) if timeout is None else timeout
