"""Plans, which describe how a node executes a client's operation.

A plan consists of commands to write to a log, read-only queries, or an immediate response. Commands
and queries are addressed to a *place*, which is either a shard number or the name of the node that
hosts a memory queue.
"""

from collections.abc import Callable, Generator, Iterable
from typing import Final, NamedTuple

import msgspec

from broker.errors import Code
from broker.wire.base import MEMORY_SHARD, Operation, RefusedAnswer
from broker.wire.commands import AnyAnswer
from broker.wire.peers import ConfirmRecord, RefuseRecord, ReplyRecord

Place = int | str
TOPOLOGY: Final = 0
"""Number of the metadata shard, which stores the topology and the sessions."""


def place_of(shard: int, node: str) -> Place:
    """Return where to send a shard's commands: its number, or `node` for the memory shard."""
    return node if shard == MEMORY_SHARD else shard


class Send(msgspec.Struct, frozen=True, gc=False):
    """An encoded command and its destination."""

    place: Place
    command: bytes


class Query(NamedTuple):
    """A read-only query and its destination; see `broker.core.sessions.queries`."""

    place: Place
    kind: str
    data: bytes  #: msgpack


def make_query(place: Place, kind: str, question: msgspec.Struct) -> Query:
    """Encode `question` as a query for `place`."""
    return Query(place, kind, msgspec.msgpack.encode(question))


BULK_THRESHOLD: Final = 4
KEYS_PER_QUESTION: Final = 256


def bulk_kind(kind: str) -> str:
    """Return the bulk variant of a query kind.

    Bulk queries have more than `BULK_THRESHOLD` keys and use more of a loop iteration's budget.
    """
    what, _, verb = kind.partition(".")
    return f"{what}s.{verb}"


def kind_for_count(kind: str, count: int) -> str:
    """Return the regular or the bulk variant of a query kind, depending on the key count."""
    return kind if count <= BULK_THRESHOLD else bulk_kind(kind)


def group_keys_by_shard(shards: Iterable[int]) -> list[tuple[int, list[int]]]:
    """Group keys into per-shard queries, and return (shard, key indexes) for each query.

    `shards[i]` is the shard of the key at index `i`.
    """
    by_shard: dict[int, list[int]] = {}
    for at, shard in enumerate(shards):
        by_shard.setdefault(shard, []).append(at)
    return [
        (shard, keys[start : start + KEYS_PER_QUESTION])
        for shard, keys in by_shard.items()
        for start in range(0, len(keys), KEYS_PER_QUESTION)
    ]


type Bounds = tuple[tuple[str, int, int], ...]
"""(field, minimum, maximum) for each numeric field."""


def range_error(operation: Operation, bounds: Bounds) -> str:
    """Return an error message for the first out-of-range field of an operation, or "".

    Missing and non-integer fields are skipped.
    """
    for field, low, high in bounds:
        number = getattr(operation, field, None)
        if isinstance(number, int) and not low <= number <= high:
            return f"{field} {number} is not between {low} and {high}"
    return ""


class OperationRefused(Exception):
    """Raised by a plan to reject an operation. The client receives the code and the message."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code

    def answer(self, seq: int) -> RefusedAnswer:
        """Return the rejection to send to the client for the operation `seq`."""
        return RefusedAnswer(seq, self.code, str(self))


def reject_if(fault: str) -> None:
    """Reject the operation with INVALID_ARGUMENT unless the error message `fault` is empty."""
    if fault:
        raise OperationRefused(Code.INVALID_ARGUMENT, fault)


class Attempt(NamedTuple):
    """A query, and a multi-step fallback plan to run if the query is rejected."""

    query: Query
    otherwise: Callable[[], Saga]


class Gather(NamedTuple):
    """Several queries and a function that merges their results."""

    queries: list[Query]
    join: Callable[[list[msgspec.Raw]], AnyAnswer]
    passes: Callable[[int, str], bool] = lambda code, text: False
    """Predicate for errors (code, text) that are unrelated to the operation itself.

    After such an error no response is sent, so the client retries the operation.
    """


class Stale(NamedTuple):
    """Signals that the result may be stale, so the plan must be redone with the latest topology."""


STALE: Final = Stale()


class SkippableSend(NamedTuple):
    """A command that is skipped if the latest topology confirms that it would change nothing."""

    send: Send


class Missing(NamedTuple):
    """Signals that a command had no effect because its queue does not exist at the destination."""


MISSING: Final = Missing()


type Result = ConfirmRecord | ReplyRecord | RefuseRecord
Saga = Generator[Send, ConfirmRecord | ReplyRecord | Missing, AnyAnswer]
"""The steps of a multi-step operation. A rejected step ends the saga and is reported to the
client.
"""


def reused_seq_error(seq: int) -> OperationRefused:
    """Return the error for a client that reused a sequence number for a different operation."""
    return OperationRefused(Code.NOT_ALLOWED, f"seq {seq} was used for another operation")


Plan = list[Send] | Saga | Query | Attempt | Gather | AnyAnswer | Stale | SkippableSend


class Caller(msgspec.Struct, frozen=True, gc=False):
    """The session that sent an operation."""

    session: int
    vhost: str
    floor: int
    node: str  #: node that serves the session
    sees_content: bool = True
    """Whether responses may contain error messages and task arguments, and not only names and
    statistics. It matters for the operations that the monitor role may send.
    """
