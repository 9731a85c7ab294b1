"""Sends a session's operations, and repeats each one until the broker has answered it.

send, publish --> unanswered, fresh --take()--> on the wire --answered, refused--> forgotten
                                  ^                     |
                                  +---------------------+
                    no answer for `repeat_ms`, or `send_all_again` after a new link: in order

The broker carries out an operation once, even if it receives the operation several times. `floor`
tells the broker which answers it need not remember. Only the session's thread, or a simulation,
uses this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from typing import Any, TypeAlias

from broker.client.session.calls import Call, PublishGroup
from broker.errors import RaftMQError
from broker.protocol import AddChordPart, AnyOperation, Publish, PutCached, PutResult, ReturnCached

REPEAT_MS = 2_000
LARGE_BYTES_PER_MS = 2 << 10
"""A large operation is repeated later by its size at this rate, because a node may hold it back."""
LARGE_DELAY_MS_MAX = 4_000
"""Leaves time for a repeat within the default timeout of a request."""
FRAME_OPERATIONS_MAX = 4_096
FRAME_BYTES_MAX = 1 << 20
"""Most bytes of payloads in one frame; a larger payload gets a frame of its own."""

Build: TypeAlias = Callable[[int], AnyOperation]
"""Creates an operation with the number (`seq`) that it is given."""
Answered: TypeAlias = Callable[[Any], None]
Refused: TypeAlias = Callable[[RaftMQError], None]
Entry: TypeAlias = "tuple[AnyOperation, Call | None, Answered | None, Refused | None]"


class Sender:
    """The outgoing queue of one session: all operations that the broker has not answered yet."""

    def __init__(
        self, repeat_ms: int = REPEAT_MS, lease_clock: Callable[[], int] = lambda: 0
    ) -> None:
        """lease_clock: a monotonic clock in ms that also counts while the machine sleeps.

        The parts of the session that keep leases use this clock.
        """
        self.seq = 1  #: number of the next operation
        self.lease_clock = lease_clock
        self._repeat_ms = repeat_ms
        self._unanswered: dict[int, Entry] = {}
        self._fresh: list[AnyOperation] = []
        self._fresh_bytes = 0
        self._sent: list[tuple[int, list[int]]] = []  #: a heap of (due to be repeated, seqs)
        self._repeated: set[int] = set()  #: seqs that were sent more than once

    def __len__(self) -> int:
        """How many operations the broker has not answered."""
        return len(self._unanswered)

    @property
    def floor(self) -> int:
        """The lowest unanswered number: the broker has answered every operation below it."""
        for seq in self._unanswered:
            return seq
        return self.seq

    # --- new operations -------------------------------------------------------------------

    def send(
        self,
        build: Build,
        answered: Answered | None = None,
        refused: Refused | None = None,
        *,
        call: Call | None = None,
    ) -> int:
        """Send an operation until it is answered, and return its seq.

        answered, refused: called with the broker's answer, unless the session ends first.
        call: the application's call. It gets the same answer after them, or the session's error.
        """
        seq = self.seq
        self.seq = seq + 1
        op = build(seq)
        self._unanswered[seq] = (op, call, answered, refused)
        self._fresh.append(op)
        self._fresh_bytes += _weight(op)
        return seq

    def publish(
        self,
        call: Call,
        exchange: str,
        routing_key: str,
        mandatory: bool,
        priority: int,
        options: dict[str, Any] | None,
        payload: bytes,
    ) -> None:
        """Send a message. (Hot path.)"""
        group = call.group
        if group is not None:
            group.under_way += 1
            group.bytes_under_way += len(payload)
        seq = self.seq
        self.seq = seq + 1
        op = Publish(seq, exchange, routing_key, mandatory, priority, options, payload)
        self._unanswered[seq] = (op, call, None, None)
        self._fresh.append(op)
        self._fresh_bytes += len(payload)

    def forget(self, seq: int) -> None:
        """Stop repeating an operation, and ignore its answer."""
        entry = self._unanswered.pop(seq, None)
        if entry is not None:
            op = entry[0]
            for place, fresh in enumerate(self._fresh):
                if fresh is op:
                    del self._fresh[place]
                    self._fresh_bytes -= _weight(op)
                    break

    def withdraw(self, call: Call) -> None:
        """Forget the operation of a call."""
        for seq, (op, each, _, _) in self._unanswered.items():
            if each is call:
                self.forget(seq)
                _leave_group(op, call)
                return

    # --- frames ---------------------------------------------------------------------------

    def take(self, now_ms: int) -> list[AnyOperation]:
        """The operations of the next frame. Call this again until the list is empty.

        now_ms: of any clock that does not go back.
        """
        sent = self._sent
        while sent and sent[0][0] <= now_ms:
            due = [seq for seq in heappop(sent)[1] if seq in self._unanswered]
            if due:
                self._note_repeats(due)
                again = [self._unanswered[seq][0] for seq in due]
                self._fresh_bytes += sum(map(_weight, again))
                self._fresh[:0] = again
        fresh = self._fresh
        if not fresh:
            return []
        if len(fresh) <= FRAME_OPERATIONS_MAX and self._fresh_bytes <= FRAME_BYTES_MAX:
            taken, self._fresh, self._fresh_bytes = fresh, [], 0
        else:
            taken = self._first_frame()
            if (size := _weight(taken[0])) > FRAME_BYTES_MAX:
                now_ms += min(size // LARGE_BYTES_PER_MS, LARGE_DELAY_MS_MAX)
        seqs = [op.seq for op in taken]  # type: ignore[union-attr]
        heappush(sent, (now_ms + self._repeat_ms, seqs))
        return taken

    def _first_frame(self) -> list[AnyOperation]:
        size = count = 0
        for op in self._fresh:
            bytes_ = _weight(op)
            if count and (size + bytes_ > FRAME_BYTES_MAX or count >= FRAME_OPERATIONS_MAX):
                break
            size += bytes_
            count += 1
        taken = self._fresh[:count]
        del self._fresh[:count]
        self._fresh_bytes -= size
        return taken

    def has_fresh(self) -> bool:
        """Whether there are operations that were not sent yet."""
        return bool(self._fresh)

    def repeat_due_ms(self) -> int | None:
        """When `take` will next have an operation to repeat."""
        return self._sent[0][0] if self._sent else None

    def send_all_again(self) -> None:
        """Send all unanswered operations again, because earlier frames may be lost."""
        self._sent.clear()
        self._note_repeats(self._unanswered)
        self._fresh = [entry[0] for entry in self._unanswered.values()]
        self._fresh_bytes = sum(map(_weight, self._fresh))

    def was_repeated(self, seq: int) -> bool:
        """Whether an operation was sent more than once. Then its first answer may be lost."""
        return seq in self._repeated

    def _note_repeats(self, seqs: Iterable[int]) -> None:
        self._repeated.intersection_update(self._unanswered)
        self._repeated.update(seqs)

    # --- answers --------------------------------------------------------------------------

    def answered(self, seq: int, value: Any = None) -> None:
        """The broker has carried out an operation. (Hot path.)"""
        entry = self._unanswered.pop(seq, None)
        if entry is None:
            return
        op, call, answered, _ = entry
        if answered is not None:
            answered(value)
        if call is not None:
            if call.group is not None:
                _leave_group(op, call)
            call.resolve(value)

    def refused(self, seq: int, error: RaftMQError) -> None:
        """The broker has refused an operation, and will not carry it out."""
        entry = self._unanswered.pop(seq, None)
        if entry is None:
            return
        op, call, _, refused = entry
        if refused is not None:
            refused(error)
        if call is not None:
            _leave_group(op, call)
            call.fail(error)

    def fail(self, error: RaftMQError) -> None:
        """The session has ended: fail all calls with this error."""
        entries = list(self._unanswered.values())
        self._unanswered.clear()
        self._fresh.clear()
        for op, call, _, _ in entries:
            if call is not None:
                call.fail(error)
                _leave_group(op, call)

    # --- looking --------------------------------------------------------------------------

    def operations(self) -> Iterator[AnyOperation]:
        """The operations that are not answered at this moment."""
        return iter([entry[0] for entry in self._unanswered.values()])

    def calls(self, group: PublishGroup | None = None) -> list[Call]:
        """The application's calls that are not answered: all, or those of a group of publishes."""
        return [
            call
            for _, call, _, _ in list(self._unanswered.values())
            if call is not None and (group is None or call.group is group)
        ]


def _leave_group(op: AnyOperation, call: Call) -> None:
    if type(op) is Publish and call.group is not None:
        call.group.under_way -= 1
        call.group.bytes_under_way -= len(op.payload)


def _weight(op: AnyOperation) -> int:
    """The size of an operation's payload, which counts towards the limit of a frame."""
    kind = type(op)
    if kind is Publish:
        return len(op.payload)  # type: ignore[union-attr]
    if kind is PutResult or kind is AddChordPart:
        return len(op.value)  # type: ignore[arg-type,union-attr]
    if kind is PutCached or kind is ReturnCached:
        value: bytes | int = op.value  # type: ignore[union-attr]
        return len(value) if isinstance(value, bytes) else 0
    return 0
