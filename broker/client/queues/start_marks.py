"""Start marks, which let a worker run a task at most once.

    requested --> committed --> claimed      the task starts; a lost session makes it a lost task
        |             '-------> expired      unclaimed for `WAIT_MS_MAX`, so the mark is undone
        '-------> rejected                   the session no longer has the message

An expired mark leaves its message with the worker, because a release would let the prefetched
messages behind it overtake it.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from broker.client.queues.deliveries import Delivery, QueueCheckouts
from broker.client.queues.read_ahead import WAIT_MS_MAX
from broker.wire.commands import Outcome

_Key = tuple[QueueCheckouts, int]


@dataclass(slots=True, eq=False)
class StartMark:
    delivery: Delivery
    on_answer: Callable[[], object]  #: called on the I/O thread, so it must not block
    is_committed: bool | None = None  #: None until the broker has responded
    _unclaimed: list[None] = field(default_factory=lambda: [None])

    @property
    def is_claimed(self) -> bool:
        """Whether the application or the expiry has claimed the mark."""
        return not self._unclaimed

    def claim(self) -> bool:
        """Keep the mark from expiring. Atomic, and true for only the first caller."""
        try:
            self._unclaimed.pop()
        except IndexError:
            return False
        return True


@dataclass(slots=True, eq=False)
class StartMarks:
    """The part of `ConsumerManager` that follows marks until they are claimed or undone."""

    clock: Callable[[], int]
    settle: Callable[[Delivery, int], None]  #: queues a settlement, even a repeated one
    _queued: dict[_Key, StartMark] = field(default_factory=dict)
    _spare: deque[tuple[int, StartMark]] = field(default_factory=deque)  #: with their deadlines
    _undoing: dict[_Key, StartMark | None] = field(default_factory=dict)
    """Unconfirmed `UNMARK`s, each with the mark that waits for it, because a retry could follow."""

    def request(self, mark: StartMark) -> None:
        delivery = mark.delivery
        key = delivery.checkouts, delivery.message.id
        if key in self._undoing:
            self._undoing[key] = mark
        else:
            self._queued[key] = mark
            self.settle(delivery, Outcome.MARK if delivery.message.may_mark else Outcome.BEGUN)

    def on_end(self, delivery: Delivery) -> bool:
        """Cancel a mark that waits for an `UNMARK`, and return whether one is queued for sending.

        A mark that followed a release would take the redelivery from its consumer.
        """
        key = delivery.checkouts, delivery.message.id
        if key in self._undoing:
            self._undoing[key] = None
        return key in self._queued

    def on_send(
        self, checkouts: QueueCheckouts, outcome: int, ids: tuple[int, ...]
    ) -> Callable[[object], None]:
        """Return what to call with the response to a settlement that is about to be sent."""
        if outcome == Outcome.UNMARK:
            return lambda _: self._on_undone(checkouts, ids)
        marks = [mark for id in ids if (mark := self._queued.pop((checkouts, id), None))]
        return lambda response: self._on_answer(marks, response)

    def _on_answer(self, marks: list[StartMark], response: object) -> None:
        """`response` is None, the IDs that the session has lost, or the broker's refusal."""
        deadline_ms = self.clock() + WAIT_MS_MAX
        for mark in marks:
            mark.is_committed = response is None or (
                isinstance(response, tuple | list) and mark.delivery.message.id not in response
            )
            if mark.is_committed and not mark.is_claimed:
                self._spare.append((deadline_ms, mark))
            mark.on_answer()

    def _on_undone(self, checkouts: QueueCheckouts, ids: tuple[int, ...]) -> None:
        for id in ids:
            if (mark := self._undoing.pop((checkouts, id), None)) is not None:
                self.request(mark)

    def expire(self) -> None:
        """Undo the marks that have not been claimed in time."""
        spare = self._spare
        while spare and (spare[0][1].is_claimed or spare[0][0] <= self.clock()):
            _, mark = spare.popleft()
            if mark.claim():
                self._undoing[mark.delivery.checkouts, mark.delivery.message.id] = None
                self.settle(mark.delivery, Outcome.UNMARK)

    def due_ms(self) -> int | None:
        return self._spare[0][0] if self._spare else None
