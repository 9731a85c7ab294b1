"""Validates result operations and routes them to the shards that own their keys.

Commands carry digests of keys, groups and part names, so that the state machine stores only a few
bytes for each. A key's digest includes its virtual host. Keys and chord groups have separate
namespaces.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final, get_args

import msgspec

from broker import protocol as p
from broker.config import Config
from broker.core.sessions.queries import FULL
from broker.errors import Code
from broker.services.results.chords import INDEX_MAX
from broker.services.results.machine import NUMBER_MAX
from broker.services.results.records import KEY_BYTES
from broker.wire import commands as c
from broker.wire import plans
from broker.wire.placement import shard_of
from broker.wire.results import ResultOperation
from broker.wire.task_ends import RESULT_KEY

Lookup = p.GetResults | p.WatchResults | p.UnwatchResults

GATHERED_BYTES: Final = 4 << 20
"""Maximum size of the values in one operation's response. At least one value is always returned."""
DEFERRED_VALUE: Final = 0
"""Placeholder for a value that did not fit in the response."""

GET: Final = "result.get"
WATCH: Final = "result.watch"
UNWATCH: Final = "result.unwatch"
CHORD_VALUES: Final = "chord.values"
OPEN_CHORDS: Final = "chord.open"
OLD_RESULTS: Final = "result.old"
"""Names of the result queries, whose arguments are defined below."""

TTL_MS_MAX: Final = 1 << 40
"""Maximum TTL in milliseconds, about 35 years."""
BOUNDS: Final = (
    ("ttl_ms", 0, TTL_MS_MAX),
    ("size", 0, INDEX_MAX),
    ("index", -1, INDEX_MAX),
    ("start", 0, INDEX_MAX),
    ("by", -NUMBER_MAX, NUMBER_MAX),
    ("fence", 0, NUMBER_MAX),
    ("until_ms", 0, NUMBER_MAX),
    ("before", 0, NUMBER_MAX),
)
_FIELDS: Final = {
    kind: (
        tuple(field for field in ("key", "group", "part") if field in kind.__struct_fields__),
        tuple(bound for bound in BOUNDS if bound[0] in kind.__struct_fields__),
    )
    for kind in get_args(ResultOperation)
}
"""The name fields and the bounded numeric fields of each operation."""


class ChordQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The request that `GetChordValues` sends to the chord's shard."""

    group: bytes
    start: int
    progress: bool = False


class OpenChordsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The request that `ListChords` sends to a shard."""

    vhost: str
    start: int


class OldResultsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The request that `CountOldResults` sends to a shard."""

    until_ms: int


class GetQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The part of a `GetResults` operation that is sent to one shard."""

    keys: list[bytes]


class WatchQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The part of a `WatchResults` operation that is sent to one shard."""

    session: int
    epoch: int
    node: str
    seq: int
    keys: list[tuple[str, bytes]]


class UnwatchQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The part of an `UnwatchResults` operation that is sent to one shard."""

    session: int
    seq: int
    keys: list[bytes]


def key_digest(vhost: str, key: str) -> bytes:
    return blake2b(f"{vhost}\0{key}".encode(), digest_size=KEY_BYTES).digest()


def group_digest(vhost: str, group: str) -> bytes:
    text = f"{vhost}\0{group}".encode()
    return blake2b(text, digest_size=KEY_BYTES, person=b"chord").digest()


def fence_digest(key: bytes, message: int) -> bytes:
    return blake2b(b"%b%d" % (key, message), digest_size=KEY_BYTES, person=b"fence").digest()


def part_digest(part: str) -> bytes:
    return blake2b(part.encode(), digest_size=KEY_BYTES, person=b"part").digest()


def result_shard(vhost: str, key: str, config: Config) -> int:
    """Return the shard that owns a key or chord group. The metadata shard stores no results."""
    return 1 + shard_of(vhost, key, config.shards - 1)


def _is_task_key(key: str) -> bool:
    """Return whether a key stores a task's state, allowing for any `global_keyprefix`."""
    return RESULT_KEY in key or key.startswith("django-task-")


def _check_key(field: str, key: str, config: Config) -> None:
    """Reject a key, group or part name that is empty or too long."""
    plans.reject_if(
        config.length_error(field, key, "key_bytes_max") if key else f"{field} is empty"
    )


def _check_fields(operation: ResultOperation, config: Config) -> None:
    """Reject an operation whose fields exceed a limit."""
    names, bounds = _FIELDS[type(operation)]
    for field in names:
        _check_key(field, getattr(operation, field), config)
    plans.reject_if(plans.range_error(operation, bounds))
    value = getattr(operation, "value", b"")
    if len(value) > config.body_bytes_max:
        text = f"the value is {len(value)} bytes; the limit is {config.body_bytes_max}"
        raise plans.OperationRefused(Code.CONTENT_TOO_LARGE, f"{text} (--body-bytes-max)")


def result_plan(
    caller: plans.Caller,
    epoch: int,
    operation: ResultOperation,
    config: Config,
    *,
    is_reserved: bool = False,
) -> plans.Plan:
    """Return a plan with the commands or queries needed to execute a result operation.

    `epoch` is the current epoch of the caller's session. For `is_reserved`, see `ResultPut`.
    """
    if not isinstance(operation, p.OnResult):
        return _lookup_plan(caller, epoch, operation, config)
    _check_fields(operation, config)
    vhost = caller.vhost
    fields: dict[str, Any]
    match operation:
        case p.PutResult():  # first, because nearly every task sends one
            name = operation.key
            fields = {"key": key_digest(vhost, name), "is_of_task": _is_task_key(name)}
            if is_reserved:
                fields["is_reserved"] = True
            if operation.token or operation.fence:
                fields["fence_key"] = fence_digest(fields["key"], operation.message)
        case p.GetChordValues(group=name, start=start, progress=progress):
            question = ChordQuestion(group_digest(vhost, name), start, progress)
            return plans.make_query(result_shard(vhost, name, config), CHORD_VALUES, question)
        case p.ListChords() | p.CountOldResults() | p.PurgeResults():
            plans.reject_if(plans.range_error(operation, (("shard", 1, config.shards - 1),)))
            return _shard_plan(caller, operation)
        case p.StartChord(group=name) | p.EndChord(group=name):
            fields = {"group": group_digest(vhost, name)}
        case p.AddChordPart(group=name, part=part) | p.GrowChord(group=name, part=part):
            fields = {"group": group_digest(vhost, name), "part": part_digest(part)}
        case _:
            name = operation.key
            fields = {"key": key_digest(vhost, name)}
    command = c.command_for(operation, caller, **fields)
    return [plans.Send(result_shard(vhost, name, config), c.encode(command))]


def _shard_plan(
    caller: plans.Caller, operation: p.ListChords | p.CountOldResults | p.PurgeResults
) -> plans.Plan:
    """Return the plan of an operation that names its shard."""
    match operation:
        case p.ListChords(shard=shard, start=start):
            return plans.make_query(shard, OPEN_CHORDS, OpenChordsQuestion(caller.vhost, start))
        case p.CountOldResults(shard=shard, until_ms=until_ms):
            return plans.make_query(shard, OLD_RESULTS, OldResultsQuestion(until_ms))
        case p.PurgeResults(seq=seq, shard=shard, before=before):
            purge = c.ResultsPurge(caller.session, seq, caller.floor, before)
            return [plans.Send(shard, c.encode(purge))]


def _lookup_plan(
    caller: plans.Caller, epoch: int, operation: Lookup, config: Config
) -> plans.Gather:
    """Return a plan that queries the leader of each key's shard and merges the responses."""
    seq, keys = operation.seq, operation.keys
    for at, key in enumerate(keys):
        _check_key(f"keys[{at}]", key, config)
    parts = plans.group_keys_by_shard(result_shard(caller.vhost, key, config) for key in keys)

    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        if isinstance(operation, p.UnwatchResults):
            return p.Confirmed((seq,))
        found: list[Any] = [None] * len(keys)
        for (_, places), answer in zip(parts, answers, strict=True):
            for at, value in zip(places, msgspec.msgpack.decode(answer), strict=False):
                found[at] = value
        left = GATHERED_BYTES
        for at, each in enumerate(found):
            if isinstance(operation, p.GetResults):
                found[at], left = fit_to_budget(each, left)
            else:
                value, left = fit_to_budget(each[3], left)
                found[at] = (*each[:3], value)
        return p.Replied(seq, found)

    def passes(code: int, text: str) -> bool:
        """Return whether a rejection is transient, because a shard has moved or is busy.

        The client then retries. After a leader change, all watching clients may resend their
        requests simultaneously, and they must not give up because of that.
        """
        is_full = text == FULL and not isinstance(operation, p.GetResults)
        return is_full or code == Code.NOT_FOUND

    queries = [
        _lookup(caller, epoch, operation, shard, [keys[at] for at in places])
        for shard, places in parts
    ]
    return plans.Gather(queries, join, passes)


def _lookup(
    caller: plans.Caller, epoch: int, operation: Lookup, shard: int, keys: Sequence[str]
) -> plans.Query:
    digests = [key_digest(caller.vhost, key) for key in keys]
    question: msgspec.Struct
    match operation:
        case p.GetResults():
            kind, question = GET, GetQuestion(digests)
        case p.WatchResults(seq=seq):
            named = list(zip(keys, digests, strict=True))
            kind, question = WATCH, WatchQuestion(caller.session, epoch, caller.node, seq, named)
        case p.UnwatchResults(seq=seq):
            kind, question = UNWATCH, UnwatchQuestion(caller.session, seq, digests)
    return plans.make_query(shard, plans.kind_for_count(kind, len(keys)), question)


def fit_to_budget(value: bytes | int | None, left: int) -> tuple[bytes | int | None, int]:
    """Deduct a value's size from a response's byte budget, and return (value, bytes left).

    `left` is the remaining budget. If it is already used up, the value is replaced by
    `DEFERRED_VALUE`. The value that first exceeds the budget is still returned, so values of any
    size can be sent.
    """
    if not isinstance(value, bytes):
        return value, left
    if left <= 0:
        return DEFERRED_VALUE, left
    return value, left - len(value)
