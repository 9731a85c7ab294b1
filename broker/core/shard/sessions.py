"""Per-session deduplication state in a shard: applied operations and their cached responses."""

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from broker.wire.effects import MessageFetched, Refuse, Reply

CachedResponse = Reply | Refuse | MessageFetched
"""A response that is cached in full. A plain `Confirm` is cached as None."""


@dataclass(slots=True)
class AppliedOperations:
    """The operations that a shard has applied for one session, with their cached responses."""

    id: int
    floor: int = 0
    done: dict[int, CachedResponse | None] = field(default_factory=dict)
    order: deque[int] = field(default_factory=deque)
    """The keys of `done` in arrival order, for eviction. Popping a dict's first key is slow."""

    def advance(self, floor: int) -> None:
        """Evict the operations with a sequence number below `floor`. The floor never decreases.

        The client has received the responses to these operations and will not retry them.
        """
        if floor <= self.floor:
            return
        self.floor = floor
        done, order = self.done, self.order
        # An operation that arrived out of order is evicted only after those that arrived before it.
        # That is harmless, because the floor is checked first.
        while order and order[0] < floor:
            del done[order.popleft()]

    def remember(self, seq: int, answer: CachedResponse | None) -> None:
        self.done[seq] = answer
        self.order.append(seq)

    def forget(self, seq: int) -> None:
        """Evict an operation so that it is applied again when the client retries it."""
        del self.done[seq]
        self.order.remove(seq)

    def copy_confirms_only(self) -> AppliedOperations:
        """Return a copy with only the operations whose response was a plain `Confirm`."""
        left = AppliedOperations(self.id, self.floor)
        for seq in self.order:
            if self.done[seq] is None:
                left.remember(seq, None)
        return left


class SessionState(msgspec.Struct, frozen=True, array_like=True):
    """A session's state in a checkpoint. Consumer state is stored with the queues."""

    id: int
    floor: int
    done: list[int]  #: sequence numbers in arrival order; a flat list because it can be long
    answers: list[tuple[Any, ...]]
    """A (seq, kind, ...) tuple for each cached response other than a plain `Confirm`."""
    consumers: list[tuple[int, int]] = []  #: (queue, consumer)
    former_consumers: list[tuple[int, int]] = []


_KINDS: Final[tuple[type[Any], ...]] = (Reply, Refuse, MessageFetched)
"""The cached response types, which checkpoints encode as kinds 1, 2 and 3."""


def session_state(
    session: AppliedOperations, own: dict[str, Any], *, for_hash: bool
) -> SessionState:
    """Return the checkpoint form of a session. `own` holds the services' fields."""
    return SessionState(
        id=session.id,
        floor=session.floor,
        done=list(session.order),
        answers=[
            _pack(seq, answer, for_hash)
            for seq, answer in session.done.items()
            if answer is not None
        ],
        **own,
    )


def session_from(state: SessionState) -> AppliedOperations:
    """Restore a session's deduplication state from its checkpoint form."""
    session = AppliedOperations(state.id, state.floor)
    for seq in state.done:
        session.remember(seq, None)
    for packed in state.answers:
        session.done[packed[0]] = _unpack(state.id, packed)
    return session


def _pack(seq: int, answer: CachedResponse, for_hash: bool) -> tuple[Any, ...]:
    """Encode a response as (seq, kind, remaining fields), omitting the session ID."""
    if for_hash and type(answer) is Refuse:
        answer = msgspec.structs.replace(answer, text="")
    return seq, 1 + _KINDS.index(type(answer)), *msgspec.structs.astuple(answer)[2:]


def _unpack(session: int, packed: tuple[Any, ...]) -> CachedResponse:
    seq, kind, *fields = packed
    answer: CachedResponse = _KINDS[kind - 1](session, seq, *map(_tuples, fields))
    return answer


def _tuples(value: Any) -> Any:
    """Recursively convert lists to tuples, because the codec decodes tuples as lists."""
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
