"""Sends a session's operations and resends each one until the broker responds.

`send` and `publish` queue an operation, and `take` returns it for the next frame. The operation
stays pending until the broker applies or rejects it. Pending operations are resent in order after
`repeat_ms` without a response, or when `resend_all` is called.

The broker deduplicates operations, so each is applied once however often it is sent. `floor` lets
the broker discard the responses that it no longer needs for deduplication. This module is used only
by the I/O thread, or by a simulation.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from typing import Any

from broker.client.session.calls import Call, PublishGroup
from broker.errors import RaftMQError
from broker.protocol import (
    AddChordPart,
    AnyOperation,
    Publish,
    PutCached,
    PutResult,
    ReturnCached,
    UnwatchResults,
    WatchResults,
)

REPEAT_MS = 2_000
LARGE_BYTES_PER_MS = 2 << 10
"""Transfer rate that is assumed when deciding how long to wait before resending a large operation.

A large operation needs extra time because a node may throttle it.
"""
LARGE_DELAY_MS_MAX = 4_000
"""Maximum extra time to wait before resending a large operation.

The limit leaves time for one resend within the default timeout.
"""
FRAME_OPERATIONS_MAX = 4_096
FRAME_BYTES_MAX = 1 << 20
"""Maximum total payload size of a frame. A larger payload is sent in a frame of its own."""
WATCHED_KEY_BYTES = 512
"""Payload size that each key of a watch counts as, so that a frame has about 2,000 keys at most.

A node routes all keys of a frame in one loop iteration.
"""

Build = Callable[[int], AnyOperation]
"""Function that builds an operation from its sequence number (`seq`)."""
Answered = Callable[[Any], None]
Refused = Callable[[RaftMQError], None]
type Entry = tuple[AnyOperation, Call | None, Answered | None, Refused | None]


class Sender:
    """A session's outgoing queue, which holds every operation that awaits a response."""

    def __init__(
        self, repeat_ms: int = REPEAT_MS, lease_clock: Callable[[], int] = lambda: 0
    ) -> None:
        """Create an empty queue.

        Args:
            repeat_ms: Time without a response after which an operation is resent.
            lease_clock: A monotonic clock in ms that keeps running during suspend, for the session
                components that track leases.
        """
        self.seq = 1  #: sequence number of the next operation
        self.lease_clock = lease_clock
        self.is_node_draining = False  #: see `Beat.draining`
        self._repeat_ms = repeat_ms
        self._unanswered: dict[int, Entry] = {}
        self._unsent: list[AnyOperation] = []
        self._unsent_bytes = 0
        self._sent: list[tuple[int, list[int]]] = []  #: heap of (resend time, seqs)
        self._repeated: set[int] = set()  #: seqs that were sent more than once

    def __len__(self) -> int:
        """Return the number of operations that await a response."""
        return len(self._unanswered)

    @property
    def floor(self) -> int:
        """The lowest sequence number among the operations that await a response."""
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
        """Queue an operation, to be resent until the broker responds, and return its seq.

        Args:
            build: Builds the operation from its seq.
            answered: Called with the result, unless the session ends first.
            refused: Called with the error if the broker rejects the operation.
            call: Completed with the same outcome after those callbacks, or with the session's error
                if the session ends first.
        """
        seq = self.seq
        self.seq = seq + 1
        op = build(seq)
        self._unanswered[seq] = (op, call, answered, refused)
        self._unsent.append(op)
        self._unsent_bytes += _payload_size(op)
        return seq

    def publish(
        self,
        call: Call,
        exchange: str,
        routing_key: str,
        mandatory: bool | None,
        priority: int,
        options: dict[str, Any] | None,
        payload: bytes,
    ) -> None:
        """Queue a `Publish` operation. This is a faster version of `send` for messages."""
        group = call.group
        if group is not None:
            group.unconfirmed += 1
            group.unconfirmed_bytes += len(payload)
        seq = call.seq = self.seq
        self.seq = seq + 1
        if mandatory is None and exchange:  # only the node knows the exchange's type
            op = Publish(seq, exchange, routing_key, False, priority, options, payload, True)
        else:
            must = mandatory is not False
            op = Publish(seq, exchange, routing_key, must, priority, options, payload)
        self._unanswered[seq] = (op, call, None, None)
        self._unsent.append(op)
        self._unsent_bytes += len(payload)

    def forget(self, seq: int) -> None:
        """Stop resending an operation and ignore its response."""
        entry = self._unanswered.pop(seq, None)
        if entry is not None:
            op = entry[0]
            for place, fresh in enumerate(self._unsent):
                if fresh is op:
                    del self._unsent[place]
                    self._unsent_bytes -= _payload_size(op)
                    break

    def withdraw(self, call: Call) -> None:
        """Stop resending the operation that belongs to `call`, and ignore its response."""
        for seq, (op, each, _, _) in self._unanswered.items():
            if each is call:
                self.forget(seq)
                _leave_group(op, call)
                return

    # --- frames ---------------------------------------------------------------------------

    def take(self, now_ms: int) -> list[AnyOperation]:
        """Return the operations for the next frame. Call repeatedly until the list is empty.

        `now_ms` may come from any monotonic clock.
        """
        sent, due = self._sent, []
        while sent and sent[0][0] <= now_ms:
            due += [seq for seq in heappop(sent)[1] if seq in self._unanswered]
        if due:
            self._record_resends(due)
            again = [self._unanswered[seq][0] for seq in sorted(due)]
            self._unsent_bytes += sum(map(_payload_size, again))
            self._unsent[:0] = again
        fresh = self._unsent
        if not fresh:
            return []
        if len(fresh) <= FRAME_OPERATIONS_MAX and self._unsent_bytes <= FRAME_BYTES_MAX:
            taken, self._unsent, self._unsent_bytes = fresh, [], 0
        else:
            taken = self._first_frame()
            if (size := _payload_size(taken[0])) > FRAME_BYTES_MAX:
                now_ms += min(size // LARGE_BYTES_PER_MS, LARGE_DELAY_MS_MAX)
        seqs = [op.seq for op in taken]  # type: ignore[union-attr]
        heappush(sent, (now_ms + self._repeat_ms, seqs))
        return taken

    def _first_frame(self) -> list[AnyOperation]:
        size = count = 0
        for op in self._unsent:
            bytes_ = _payload_size(op)
            if count and (size + bytes_ > FRAME_BYTES_MAX or count >= FRAME_OPERATIONS_MAX):
                break
            size += bytes_
            count += 1
        taken = self._unsent[:count]
        del self._unsent[:count]
        self._unsent_bytes -= size
        return taken

    def has_unsent(self) -> bool:
        """Return whether any operation is waiting to be sent."""
        return bool(self._unsent)

    def resend_due_ms(self) -> int | None:
        """Return the time at which the next resend is due, or None."""
        return self._sent[0][0] if self._sent else None

    def resend_all(self) -> None:
        """Resend all pending operations, because earlier frames may have been lost."""
        self._sent.clear()
        self._record_resends(self._unanswered)
        self._unsent = [entry[0] for entry in self._unanswered.values()]
        self._unsent_bytes = sum(map(_payload_size, self._unsent))

    def was_resent(self, seq: int) -> bool:
        """Return whether an operation was resent, in which case its first response may be lost."""
        return seq in self._repeated

    def _record_resends(self, seqs: Iterable[int]) -> None:
        self._repeated.intersection_update(self._unanswered)
        self._repeated.update(seqs)

    # --- responses ------------------------------------------------------------------------

    def resolve(self, seq: int, value: Any = None) -> None:
        """Complete an operation that the broker has applied, and deliver `value` to its caller."""
        entry = self._unanswered.pop(seq, None)
        if entry is None:
            return
        op, call, answered, _ = entry
        try:
            if answered is not None:
                answered(value)
            if call is not None:
                if call.group is not None:
                    _leave_group(op, call)
                call.resolve(value)
        except BaseException:
            self._unanswered[seq] = entry  # the session ends, and `fail` must find the call
            raise

    def reject(self, seq: int, error: RaftMQError) -> None:
        """Fail an operation that the broker has rejected."""
        entry = self._unanswered.pop(seq, None)
        if entry is None:
            return
        op, call, _, refused = entry
        try:
            if refused is not None:
                refused(error)
            if call is not None:
                _leave_group(op, call)
                call.fail(error)
        except BaseException:
            self._unanswered[seq] = entry  # the session ends, and `fail` must find the call
            raise

    def fail(self, error: RaftMQError) -> None:
        """Fail all pending calls with `error` because the session has ended."""
        entries = list(self._unanswered.values())
        self._unanswered.clear()
        self._unsent.clear()
        for op, call, _, _ in entries:
            if call is not None:
                call.fail(error)
                _leave_group(op, call)

    # --- inspection -----------------------------------------------------------------------

    def operations(self) -> Iterator[AnyOperation]:
        """Iterate over a snapshot of the operations that await a response."""
        return iter([entry[0] for entry in self._unanswered.values()])

    def calls(self, group: PublishGroup | None = None) -> list[Call]:
        """Return the pending application calls, optionally only those in `group`."""
        return [
            call
            for _, call, _, _ in list(self._unanswered.values())
            if call is not None and (group is None or call.group is group)
        ]


def _leave_group(op: AnyOperation, call: Call) -> None:
    if type(op) is Publish and call.group is not None:
        call.group.unconfirmed -= 1
        call.group.unconfirmed_bytes -= len(op.payload)


def _payload_size(op: AnyOperation) -> int:
    """Return an operation's payload size, which counts toward `FRAME_BYTES_MAX`."""
    kind = type(op)
    if kind is Publish:
        return len(op.payload)  # type: ignore[union-attr]
    if kind is PutResult or kind is AddChordPart:
        return len(op.value)  # type: ignore[arg-type,union-attr]
    if kind is PutCached or kind is ReturnCached:
        value: bytes | int = op.value  # type: ignore[union-attr]
        return len(value) if isinstance(value, bytes) else 0
    if kind is WatchResults or kind is UnwatchResults:
        return len(op.keys) * WATCHED_KEY_BYTES  # type: ignore[union-attr]
    return 0
