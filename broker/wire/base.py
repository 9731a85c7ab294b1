"""The common base of the protocol: classes for operations, answers and commands, and identifiers.

A client sends an `Operation` to its node, and the node sends an `Answer`. A change of replicated
state travels as a `Command`: to the leader of a shard, into its log and to every replica.

Each service has a module with its own part of the protocol, where an operation stands beside the
command that it becomes. As a rule both names have the same words. The operation begins with the
verb (`AcquireLock`, `SettleMessages`). The command begins with the noun (`LockAcquire`) or is the
verb alone (`Settle`).

Identifiers
    session   int, the id of the `SessionOpen` command on shard 0 (see `commands.command_id`)
    queue     int, the id of the `QueueDeclare` command on shard 0; a queue that is deleted
              and declared again is another queue
    seq       int, numbers the operations of one session; the key of deduplication
    floor     int, the client knows that all operations with a lower seq are done: forget them
    consumer  int, chosen by the client, never used twice in one session
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cache
from typing import Annotated, Any, ClassVar, Final, TypeAlias, TypeVar

import msgspec

MEMORY_SHARD = 0xFFFF
"""The number of every node's own shard of memory queues: the exclusive ones."""
VOLATILE_SHARD = MEMORY_SHARD
"""The name of the same number in programs for earlier releases."""

Arguments: TypeAlias = dict[str, Any]
"""AMQP's `x-` arguments as the application gave them: plain values, kept and shown."""

IDS_MAX: Final = 65_536
HELD_MAX: Final = 1 << 20
KEYS_MAX: Final = 4_096
"""Most ids, deliveries held by a client, and keys in one operation.

A replica applies an operation in one step. Meanwhile its node hears no other node, and must not be
taken for dead.
"""
Ids: TypeAlias = Annotated[tuple[int, ...], msgspec.Meta(max_length=IDS_MAX)]
Pairs: TypeAlias = Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=HELD_MAX)]
Keys: TypeAlias = Annotated[tuple[str, ...], msgspec.Meta(max_length=KEYS_MAX)]


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the operations that a client sends."""

    carries: ClassVar[bool] = False
    """Whether the operation may be of any size. If so, it is refused while too much waits for a
    majority."""


class ClientOperation(Operation, frozen=True):
    """An operation that the client repeats until it is answered. The answer names its seq."""

    seq: int


SomeStruct = TypeVar("SomeStruct", bound=msgspec.Struct)


def converted(kind: type[SomeStruct], source: Any, caller: Any = None, **others: Any) -> SomeStruct:
    """Return what an operation becomes, a command or a question; or the record of a command.

    caller: the session that sent the operation, a `Caller`, or a second source. Each field gets the
    value that has the same name in the source, or else in the caller. others: the values of all
    other fields.
    """
    for name, is_own in _origins(kind, source.__class__, caller.__class__):
        if name not in others:
            others[name] = getattr(source if is_own else caller, name)
    return kind(**others)


@cache
def _origins(
    kind: type[msgspec.Struct], source: type, caller: type
) -> tuple[tuple[str, bool], ...]:
    """Return the fields that `converted` copies, and whether the source has them."""
    return tuple(
        (name, hasattr(source, name))
        for name in kind.__struct_fields__
        if hasattr(source, name) or hasattr(caller, name)
    )


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the answers that a node sends to a client."""


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the commands that log entries carry to a shard's state machine."""

    carries: ClassVar[bool] = False  #: as `Operation.carries`


class ClientCommand(Command, frozen=True):
    """A command that a client has asked for. It is applied once for each session and seq."""

    session: int  #: 0: the broker itself asks
    seq: int
    floor: int


# --- answers to operations of any kind ----------------------------------------------------


class Confirmed(Answer, frozen=True, tag=3):
    """The operations with these seqs are done, and have no other answer."""

    seqs: tuple[int, ...]


class Replied(Answer, frozen=True, tag=4):
    """An operation is done, with this result."""

    seq: int
    value: Any


class RefusedAnswer(Answer, frozen=True, tag=5):
    """An operation is refused."""

    seq: int
    code: int
    text: str


class Resync(Answer, frozen=True, tag=9):
    """The shard has a new leader, or frames were lost.

    The client repeats the operations that have no answer, and then sends `AttachSession` for this
    shard. Deliveries of earlier terms are void.
    """

    shard: int
    term: int


# --- commands for every shard, proposed by the broker -------------------------------------


class SessionDown(Command, frozen=True, tag=31):
    """A session has ended: its consumers go, and the messages that it holds return to their places.

    topology: an index of shard 0 at which the session had ended. A later leader proposes nothing
    before it has applied shard 0 up to there. Otherwise it would not know who is gone, and would
    take a late command of the session for a new one.
    """

    session: int
    topology: int = 0
    moved: bool = False
    """The session has left this node's memory queues, because another node serves it now.

    The session may repeat there what it has published here. What is done here stays done.
    """
    reason: str = ""  #: why the session has ended, as in `SessionClose`; "": not known


class Tick(Command, frozen=True, tag=32):
    """Nothing happens but that time passes."""


class Audit(Command, frozen=True, tag=33):
    """Each replica tells the others the hash of its state after this entry. Nothing changes."""


class SetLimits(Command, frozen=True, tag=34):
    """Change the limits of the state machine from here on.

    topology: on shards other than 0, the entry of shard 0 that this command follows. If this entry
    is older than that of the present limits, nothing changes. On shard 0 it is 0.
    """

    changes: dict[str, int]  #: by name; other limits stay
    founding: bool = False  #: do nothing if limits have been set before
    topology: int = 0


class FeaturesReach(Command, frozen=True, tag=139):
    """All nodes have so many features, see `Feature`. Shard 0 remembers that.

    So a node that starts can use them, although it has not heard all others yet.
    """

    features: int


UpkeepCommand: TypeAlias = SessionDown | Tick | Audit | SetLimits | FeaturesReach


# --- Compare arguments and headers, which are plain data from applications, by AMQP's rules ---
#
#              1 and 1.0    1 and true    "a" and bytes    the order of a table's keys
# alike        differ       differ        differ           does not matter
# equivalent   are equal    differ        differ           does not matter


NESTING_SHOWN = 4
LENGTH_SHOWN = 255

_Kind: TypeAlias = Callable[[object], object]


def alike(one: object, other: object) -> bool:
    """Whether both have the same value and type, as a headers exchange requires."""
    return _same(one, other, _type)


def equivalent(one: object, other: object) -> bool:
    """Whether both have the same value, as a repeated declaration requires. 1 and 1.0 are equal."""
    return _same(one, other, _type_or_number)


def _same(one: object, other: object, kind: _Kind) -> bool:
    if kind(one) is not kind(other):
        return False
    if isinstance(one, dict) and isinstance(other, dict):
        return len(one) == len(other) and all(
            key in other and _same(value, other[key], kind) for key, value in one.items()
        )
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_same, one, other, [kind] * len(one)))
    return one == other


def _type(value: object) -> object:
    return list if type(value) is tuple else type(value)


def _type_or_number(value: object) -> object:
    return int if type(value) is float else _type(value)


def shown(table: Mapping[str, object] | None) -> dict[str, Any]:
    """Return a table that JSON can show. Long values are cut, and types that JSON lacks are
    named."""
    return {key: _shown(value, NESTING_SHOWN) for key, value in (table or {}).items()}


def _shown(value: object, levels: int) -> object:
    if value is None or type(value) in (bool, int, float):
        return value
    if isinstance(value, str):
        return value if len(value) <= LENGTH_SHOWN else f"{value[:LENGTH_SHOWN]}..."
    if levels and isinstance(value, list | tuple):
        return [_shown(each, levels - 1) for each in value[:LENGTH_SHOWN]]
    if levels and isinstance(value, dict):
        pairs = list(value.items())[:LENGTH_SHOWN]
        return {str(_shown(key, 0)): _shown(each, levels - 1) for key, each in pairs}
    if isinstance(value, datetime):
        return value.isoformat()
    return f"({word_for(value)})"


def word_for(value: object) -> str:
    """Return the kind of this plain data, in words that are the same on every replica."""
    return _WORDS.get(type(value), "something else")


_WORDS: Mapping[type[object], str] = {
    type(None): "nothing",
    bool: "true or false",
    int: "a whole number",
    float: "a number with a fraction",
    str: "a string",
    bytes: "bytes",
    list: "a list",
    tuple: "a list",
    dict: "a table",
}
