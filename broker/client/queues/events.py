"""The queue that carries deliveries and consumer cancellations to the application."""

from collections import deque
from collections.abc import Callable

from broker.client.queues.deliveries import ConsumerCancelled, Delivery
from broker.client.session.io_thread import IoThread, Mailbox
from broker.client.session.wake_signal import WakeSignal

Event = Delivery | ConsumerCancelled


AUTO_ACK_BATCH = 256
"""Batch size for the automatic acknowledgements of `no_ack` consumers."""

_inherited: list[object] = []  # objects inherited across a fork; never used or freed


class Events(Mailbox[Event]):
    """A session's FIFO queue of events."""

    def __init__(self) -> None:
        super().__init__()
        self.queue: deque[Event] = deque()
        self.has_new_events = False  #: events were added since the last `announce`
        self.taken: deque[Delivery] = deque()
        """`no_ack` deliveries that the application has taken but that are not yet acknowledged."""
        self._ready: WakeSignal | None = None
        self._signalled = False
        self._due: Callable[[], object] | None = None

    # --- I/O thread interface -------------------------------------------------------------

    def add(self, *events: Event) -> None:
        """Append events to the queue. `announce` wakes the waiting callers later."""
        self.queue.extend(events)
        self.has_new_events = True

    def drain_taken(self) -> list[Delivery]:
        """Remove and return the `no_ack` deliveries that are waiting to be acknowledged."""
        return [self.taken.popleft() for _ in range(len(self.taken))]

    def announce(self) -> None:
        """Wake waiting callers because there are new events or the session has ended."""
        self.has_new_events = False
        ready = self._ready
        if ready is not None and not self._signalled:
            self._signalled = True
            ready.set()
        self.wake()

    def after_fork(self) -> None:
        """Keep the inherited descriptor from being closed in a forked child."""
        _inherited.append(self._ready)

    # --- application interface ------------------------------------------------------------

    def fileno(self, io: IoThread) -> int:
        """Return a file descriptor that is readable whenever `next` would not block."""
        ready = self._ready
        if ready is None:
            ready = self._ready = WakeSignal()
            self._clear_ready_signal(io)
        return ready.fd

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Have the next `take` begin with `callback`, which replaces a pending one. Thread-safe."""
        self._due = callback
        self.announce()

    def is_empty(self) -> bool:
        return not self.queue and self._due is None

    def take(self, io: IoThread) -> Event | None:
        io.check()
        if (due := self._due) is not None:
            self._due = None
            due()
        events = self.queue
        while True:
            try:
                event = events.popleft()
            except IndexError:
                self._clear_ready_signal(io)
                return None
            if type(event) is Delivery:
                if event.checkouts.held.get(event.message.id) is not event:
                    continue  # the message was requeued when its channel closed
                if event.consumer.no_ack:
                    self.taken.append(event)
                    if not events or len(self.taken) >= AUTO_ACK_BATCH:
                        io.wake_up()
            if not events:
                self._clear_ready_signal(io)
            return event

    def _clear_ready_signal(self, io: IoThread) -> None:
        """Clear the descriptor's readable state, unless a new event has arrived meanwhile."""
        ready = self._ready
        if ready is None:
            return
        # The order matters: a signal from the I/O thread in between must not be lost.
        ready.clear()
        self._signalled = False
        if not self.is_empty() or io.error is not None:
            self._signalled = True
            ready.set()
