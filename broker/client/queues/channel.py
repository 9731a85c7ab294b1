"""`Channel`, a group of consumers that share a prefetch limit."""

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any

from broker import protocol as p
from broker.client.queues.consuming import ConsumerManager
from broker.client.queues.deliveries import FETCH_CONSUMER_ID, Consumer, Delivery
from broker.client.queues.keys import checked_hold_ms
from broker.client.queues.prefetch import ChannelWindow
from broker.client.queues.start_marks import StartMark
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
from broker.wire.set_aside import WAIT_MS_MAX, WaitCause
from broker.wire.task_ends import sanitize_name

_consumer_ids = count(FETCH_CONSUMER_ID + 1)  # unique per process, and therefore per session


class Channel:
    """Consumes, fetches and settles messages. Created by `Client.channel`.

    All consumers on a channel share its prefetch limit. The channel closes when the client's
    session ends.
    """

    def __init__(self, client: Session, io: IoThread) -> None:
        self.client: Any = client  #: the `Client` that owns this channel
        self.closed = False
        self._io = io
        self._consuming = io.part(ConsumerManager)
        self._window = ChannelWindow()
        self._fetchers: dict[tuple[str, bool], Consumer] = {}

    @property
    def is_open(self) -> bool:
        """Whether the channel and its session are both still open."""
        return not self.closed and self._io.error is None

    def set_prefetch(self, count: int, *, read_ahead: bool = False) -> None:
        """Limit the total number of unacknowledged messages across this channel's consumers.

        The limit takes effect immediately, including for running consumers. This method does not
        block.

        Args:
            count: The limit, or 0 for no limit.
            read_ahead: Buffer up to 64 messages beyond a limit of less than 32, while the channel's
                only consumer has a backlog and takes less than 3 ms per message. The buffered
                messages return to the queue if one of them has waited for 50 ms.
        """
        count = plain(count)
        if type(count) is not int or count < 0:
            raise InvalidArgument(
                f"prefetch is {count!r}; it must be a number of messages, or 0 for no limit"
            )
        io = self._checked_io()
        io.submit(self._consuming.set_prefetch, self._window, count, read_ahead)

    def _read_ahead_of_short_tasks(self) -> None:
        """Read ahead of a pool with one slot per process. Call this before starting a consumer."""
        self._window.ahead.is_pool = True

    def _drain_in_order(self) -> None:
        """Prefer the queues of earlier consumers. Call this before starting any consumer."""
        self._window.ranks = {}

    def _count_begun(self, is_on: bool = True) -> None:
        """Let messages keep their prefetch slots from `begin` to `end`, and never read ahead."""
        self._checked_io().submit(self._consuming.handover.count_begun, self._window, is_on)

    def _free_slot(self, delivery: Delivery) -> None:
        """Let a buffered message take the slot of a finished one that is not settled yet."""
        if delivery._has_slot:
            self._io.submit(self._consuming.handover.free_slot, delivery)
        else:  # `_count_begun` must not give it a slot again
            self._io.submit_later(self._consuming.handover.free_slot, delivery)

    def _mark_start(self, mark: StartMark) -> None:
        """Like `begin`, but the work waits for the broker's response. Settle it with `end`."""
        self._checked_io().submit(self._consuming.marks.request, mark)

    def _call_from_loop(self, callback: Callable[[], object]) -> None:
        """Have the thread that reads the session's events make a call; see `Events.call_soon`."""
        self._consuming.events.call_soon(callback)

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
        """Start a consumer. Its deliveries arrive through `Client.next_event` or `Client.dispatch`.

        With `no_ack`, messages are acknowledged as soon as the application receives them, and do
        not count toward the prefetch limit.

        Raises:
            Refused: The broker rejected the consumer.
            DeadlineExceeded: The timeout expired. The client cancels the consumer.
        """
        check_name("queue", queue)
        check_sendable(p.Consume(0, 0, queue, 1, exclusive, priority, arguments))
        io = self._checked_io()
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
            io.wait(call, self._timeout_or_default(timeout))
        # On any error or interrupt, the caller never gets the consumer and so cannot cancel it.
        except BaseException:
            if not call.done or call.error is None:
                consumer.deaf = True
                io.submit(self._consuming.cancel, Call(), consumer)
            raise
        return consumer

    def cancel(self, consumer: Consumer, timeout: float | None = None) -> None:
        """Cancel a consumer and wait until its last delivery is in the client's event queue.

        After `DeadlineExceeded`, the cancellation continues in the background.
        """
        io = self._checked_io()
        call = Call()
        io.submit(self._consuming.cancel, call, consumer)
        io.wait(call, self._timeout_or_default(timeout))

    def get(
        self, queue: str, no_ack: bool = False, timeout: float | None = None
    ) -> Delivery | None:
        """Fetch a single message, or return None if the queue has no ready message."""
        check_name("queue", queue)
        io = self._checked_io()
        fetcher = self._fetchers.get((queue, no_ack))
        if fetcher is None:
            fetcher = Consumer(FETCH_CONSUMER_ID, queue, self, "", self._window, no_ack)
            self._fetchers[queue, no_ack] = fetcher
        call = Call()
        io.submit(self._consuming.get, call, fetcher)
        try:
            delivery: Delivery | None = io.wait(call, self._timeout_or_default(timeout))
        except DeadlineExceeded as error:
            io.submit(self._consuming.abandon, call, error)
            raise
        return delivery

    def settle(self, deliveries: Iterable[Delivery], outcome: Outcome) -> None:
        """Acknowledge, requeue or otherwise settle deliveries, according to `outcome`.

        This method is thread-safe and does not block. The client resends the settlement until the
        broker confirms it. Deliveries that are already settled are ignored.
        """
        io, window = self._checked_io(), self._window
        if not window.batches_acks or len(self._consuming.events.queue) <= window.limit // 2:
            io.submit(self._consuming.settle, tuple(deliveries), int(outcome))
            return
        # A fast consumer will settle its next message shortly, so batch the two.
        io.submit_later(self._consuming.settle, tuple(deliveries), int(outcome))
        if not window.ahead.kept:
            io.wake_up()  # the I/O thread may have started a longer sleep in the meantime

    def begin(self, delivery: Delivery) -> None:
        """Acknowledge a message when work on it starts, so that the work is never repeated.

        The message stops counting toward the prefetch limit, but the broker keeps it until `end` is
        called. If the session ends first, the message goes to another consumer with `is_lost` set.
        Call this method only if `delivery.message.may_begin` is true. It does not block.
        """
        self._checked_io().submit(self._consuming.settle, (delivery,), int(Outcome.BEGUN))

    def end(self, delivery: Delivery, outcome: Outcome = Outcome.ENDED) -> None:
        """Report that work has finished on a message that was passed to `begin`.

        The outcomes `REQUEUE`, `DROP` and `RELEASE` have the same effect as in `settle`.
        """
        self._checked_io().submit(self._consuming.end, delivery, int(outcome))

    def start(self, delivery: Delivery) -> None:
        """Report that work on a message starts now, so that rate limits count it from this time.

        This applies to the rate limits of the queue and of the message's fairness key. If neither
        this method nor `begin` is called, the message counts against those limits until one rate
        window after it is settled. This method does not block.
        """
        if delivery.message.is_counted:
            self._checked_io().submit(self._consuming.start, delivery)

    def hold(self, delivery: Delivery, seconds: float, *, has_begun: bool = False) -> None:
        """Return a message to its queue position and put its fairness key on hold.

        Other keys are unaffected, and this delivery does not count toward the queue's delivery
        limit. This method does not block.

        Args:
            delivery: The message to return.
            seconds: The duration of the hold.
            has_begun: True if `begin` was called, in which case this call replaces `end`.

        Raises:
            InvalidArgument: The message was fetched with `get`.
        """
        if not delivery.message.may_hold:
            raise InvalidArgument("cannot put the key on hold: the message was fetched with get")
        self._checked_io().submit(
            self._consuming.hold, delivery, checked_hold_ms(seconds), has_begun
        )

    def decline(self, delivery: Delivery, task: str, cause: WaitCause, wait: float = 0) -> None:
        """Return a task that this consumer cannot run, without counting the delivery.

        The queue offers it to consumers whose `x-code-version` argument differs. This method does
        not block.

        Args:
            delivery: The message to return.
            task: The task's name, for display.
            cause: `UNREGISTERED` or `ARGUMENTS`.
            wait: Seconds, up to 31 days, for which the task waits if no such consumer is
                connected. It is then delivered once more, with `may_decline` false.

        Raises:
            InvalidArgument: `delivery.message.may_decline` is false, or an argument is invalid.
        """
        if not delivery.message.may_decline:
            raise InvalidArgument("this delivery cannot be declined; check may_decline first")
        if cause not in (WaitCause.UNREGISTERED, WaitCause.ARGUMENTS):
            raise InvalidArgument(f"cause must be UNREGISTERED or ARGUMENTS, not {cause!r}")
        if not 0 <= wait * 1000 <= WAIT_MS_MAX:
            raise InvalidArgument(f"wait must be 0 to {WAIT_MS_MAX // 1000} seconds, not {wait!r}")
        details = sanitize_name(task), int(cause), round(wait * 1000)
        self._checked_io().submit(self._consuming.decline, delivery, *details)

    def recover(self) -> None:
        """Requeue all of this channel's unacknowledged messages, without blocking."""
        io = self._checked_io()
        io.submit(self._consuming.recover, self._window)

    def close(self, timeout: float | None = None) -> None:
        """Cancel the channel's consumers and requeue its unacknowledged messages.

        This is idempotent. After `DeadlineExceeded`, closing continues in the background.
        """
        if self.closed:
            return
        self.closed = True
        io = self._io
        if io.error is not None:
            return
        call = Call()
        io.submit(self._consuming.close_channel, call, self._window)
        io.wait(call, self._timeout_or_default(timeout))

    def _checked_io(self) -> IoThread:
        io = self._io
        if io.error is not None:
            io.check()
        if self.closed:
            raise ClientClosed("the channel is closed")
        return io

    def _timeout_or_default(self, timeout: float | None) -> float:
        return float(self.client.timeout) if timeout is None else timeout
