"""Generates `protocol-numbers.md` from the wire and log structs.

The listing is committed, so that a changed number or field fails a test and appears in the diff.

Each row has the first sentence of a struct's docstring. An operation's response is taken from the
sentence that starts with "Reply:", "Answer:" or "Confirmed".
"""

import json
import re
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from inspect import cleandoc
from typing import Any, get_args

import msgspec
from msgspec import inspect

from broker import protocol
from broker.errors import Code
from broker.wire import cache, commands, effects, locks, metadata, peers, queues, settings
from raftlog import messages

CODES = {
    Code.CONTENT_TOO_LARGE: "The message body or headers exceed a size limit.",
    Code.NO_ROUTE: "A mandatory message was not routed to any queue.",
    Code.SESSION_EXPIRED: "The session has expired, or its token does not match.",
    Code.ACCESS_REFUSED: "The exchange or the name is reserved, or the queue has an exclusive "
    "consumer.",
    Code.NOT_FOUND: "The queue, exchange, policy or lease does not exist.",
    Code.RESOURCE_LOCKED: "The queue belongs to another session.",
    Code.PRECONDITION_FAILED: "The object is not in the expected state: it has different "
    "arguments, is in use, is not empty, or is not held.",
    Code.MALFORMED_FRAME: "The frame cannot be decoded, or has too many elements.",
    Code.INVALID_ARGUMENT: "A value is invalid or out of range.",
    Code.COMMAND_INVALID: "The connection did not start with `Hello`, or the exchange type is "
    "unknown.",
    Code.RESOURCE_EXHAUSTED: "A cluster limit was reached. A later attempt may succeed.",
    Code.NOT_ALLOWED: "The protocol version is not supported, or a number was reused.",
    Code.NOT_IMPLEMENTED: "Used only by the Kombu transport.",
    Code.INTERNAL_ERROR: "Never sent by a node.",
}
ENUMS = (
    queues.Outcome,
    metadata.QueueFlag,
    settings.Overflow,
    locks.Mode,
    locks.LockOutcome,
    cache.CacheLease,
    cache.OwnedChange,
    messages.EntryKind,
)
_TYPES = {
    inspect.AnyType: "any",
    inspect.BoolType: "bool",
    inspect.BytesType: "bytes",
    inspect.FloatType: "float",
    inspect.IntType: "int",
    inspect.MemoryViewType: "bytes",
    inspect.StrType: "str",
}
_SENTENCE = re.compile(r"(?<=[.!?])\s+(?=[A-Z`])|\n\n")


def sections() -> Iterator[tuple[str, str, str, list[tuple[str, ...]]]]:
    """Yield the heading, introduction, column names and rows of each table."""
    operations = get_args(protocol.AnyOperation)
    replies = [part for one in operations for part in _named(one)]
    yield (
        "Operations",
        "From a client to its node. Without a `seq` an operation has no response.",
        "number | operation | fields | response | meaning",
        [(*row[:3], answer(one), row[3]) for one in _by_tag(operations) for row in [_row(one)]],
    )
    yield (
        "Responses",
        "From a node to its client.",
        "number | response | fields | meaning",
        [_row(one) for one in _by_tag(get_args(protocol.AnyAnswer))],
    )
    yield (
        "Error codes",
        "Used in `RefusedAnswer` and `Denied`. `raftmq.errors` has an exception for each.",
        "number | code | meaning",
        [(str(code.value), f"`{code.name}`", CODES[code]) for code in Code],
    )
    logged = get_args(commands.AnyCommand)
    ranges = next(part for part in (commands.__doc__ or "").split("\n\n") if "10-29" in part)
    yield (
        "Log commands",
        f"From a node to the leader of a shard, and in the shard's log:\n\n{ranges}",
        "number | command | fields | meaning",
        [_row(one) for one in _by_tag(logged)],
    )
    yield (
        "Effects",
        "Actions that a state machine requests from its node. They are neither sent nor stored.",
        "effect | fields | meaning",
        [_row(one)[1:] for one in get_args(effects.Effect)],
    )
    records = get_args(peers.AnyRecord)
    yield (
        "Peer records",
        "In a `PeerFrame`.",
        "number | record | fields | meaning",
        [_row(one) for one in _by_tag(records)],
    )
    raft = get_args(messages.Message)
    yield (
        "Raft messages",
        "In a `RaftRecord`.",
        "number | message | fields | meaning",
        [_row(one) for one in _by_tag(raft)],
    )
    every = (peers.PeerFrame, *operations, *logged, *records, *raft, *replies)
    yield (
        "Nested structs",
        "Frames, and structs in fields and replies. They are arrays unless marked as maps.",
        "struct | fields | meaning",
        [_row(one)[1:] for one in _parts(every) if not _tag(one)],
    )
    yield (
        "Enumerations",
        "Numeric values of enumerated fields.",
        "name | values | meaning",
        [
            (f"`{one.__name__}`", ", ".join(f"{v.value} `{v.name}`" for v in one), sentence(one))
            for one in ENUMS
        ],
    )


def sentence(one: type) -> str:
    """Return the first sentence of a class's docstring."""
    return _sentences(one)[0]


def answer(operation: type[msgspec.Struct]) -> str:
    """Return the description of an operation's response."""
    if "seq" not in operation.__struct_fields__:
        return "none"
    for said in _sentences(operation):
        if said.startswith(("Reply: ", "Answer: ", "Confirmed")):
            return said.removeprefix("Answer: ").removesuffix(".")
    return ""


def _sentences(one: type) -> list[str]:
    """Split a class's own docstring, ignoring an inherited one, into sentences."""
    said = _SENTENCE.split(cleandoc(vars(one).get("__doc__") or ""))
    return [re.sub(r"\s+", " ", sentence) for sentence in said]


def _by_tag(structs: Iterable[Any]) -> list[Any]:
    return sorted(structs, key=_tag)


def _tag(one: Any) -> int:
    return one.__struct_config__.tag or 0 if issubclass(one, msgspec.Struct) else 0


def _row(one: Any) -> tuple[str, str, str, str]:
    info: Any = inspect.type_info(one)
    fields = ", ".join(
        f"{field.name} {_type(field.type)}" + ("" if field.required else f" = {_default(field)}")
        for field in info.fields
    )
    is_map = isinstance(info, inspect.StructType) and not info.array_like
    name = f"`{one.__name__}`" + " (map)" * is_map
    return str(_tag(one)), name, f"`{fields}`" if fields else "-", sentence(one)


def _type(info: Any) -> str:
    """Format a MessagePack type: `?` may be nil, `[]` is an array, `{}` a map."""
    match info:
        case inspect.UnionType(types=[inspect.StructType(cls=cls, tag=int()), *_]):
            return str(cls.__base__.__name__)  # a tagged union, such as any record
        case inspect.UnionType(types=types):
            some = "/".join(_type(one) for one in types if not isinstance(one, inspect.NoneType))
            return some + "?" * info.includes_none
        case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
            return f"[{_type(item)}]"
        case inspect.TupleType(item_types=items):
            return f"[{', '.join(map(_type, items))}]"
        case inspect.DictType(key_type=key, value_type=value):
            return f"{{{_type(key)}: {_type(value)}}}"
        case (
            inspect.StructType(cls=cls)
            | inspect.NamedTupleType(cls=cls)
            | inspect.EnumType(cls=cls)
        ):
            return str(cls.__name__)
        case _:
            return _TYPES[type(info)]


def _default(field: inspect.Field) -> str:
    value = field.default
    if value is msgspec.NODEFAULT:
        value = field.default_factory()  # type: ignore[operator]
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, bytes):
        value = value.decode()
    return "nil" if value is None else json.dumps(msgspec.to_builtins(value))


def _named(operation: type[msgspec.Struct]) -> list[type]:
    """Return the structs that an operation's response refers to."""
    module = vars(sys.modules[operation.__module__])
    named = [module.get(name) for name in re.findall(r"`(\w+)`", answer(operation))]
    return [one for one in named if isinstance(one, type)]


def _parts(types: Iterable[type]) -> Iterator[type]:
    """Yield the given structs and all structs nested in their fields, each once."""
    seen: set[type] = set()
    waiting: list[Any] = [inspect.type_info(one) for one in types]
    while waiting:
        info = waiting.pop(0)
        if isinstance(info, inspect.StructType | inspect.NamedTupleType):
            if info.cls in seen:
                continue
            seen.add(info.cls)
            yield info.cls
            waiting += [field.type for field in info.fields]
        for name in ("types", "item_types"):
            waiting += getattr(info, name, ())
        for name in ("item_type", "value_type"):
            waiting += [getattr(info, name)] if hasattr(info, name) else []
