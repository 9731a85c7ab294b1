"""Validates cache operations and routes each to the shard of its key.

- `ReadCache` queries the leaders of the keys' shards and merges the results in key order.
- A write such as `PutCached` becomes one command, which the leader delays until all cached copies
  of the key have been invalidated.
- `FlushCache` flushes the shards one at a time.
- `JoinCache` becomes one command to the specified shard.
- `RenewCache`, `LeaveCache`, `SeeInvalidated`, `ShowCached`, `CountCaches` and `ListCached` are
  queries.
"""

from collections import Counter
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.config import Config
from broker.errors import Code
from broker.wire import commands as c
from broker.wire import plans
from broker.wire.base import convert_struct
from broker.wire.cache import CacheView, KeyPage, OwnedChange, Read, deletion_error
from broker.wire.cached_types import split_types
from broker.wire.peers import ReplyRecord
from broker.wire.placement import cache_key, cache_shard

CacheChange = (
    p.PutCached | p.DeleteCached | p.AddCached | p.TouchCached | p.OwnCached | p.ReturnCached
)
OfShard = p.JoinCache | p.RenewCache | p.LeaveCache | p.SeeInvalidated
CacheOperation = (
    CacheChange | OfShard | p.ReadCache | p.FlushCache | p.ShowCached | p.CountCaches | p.ListCached
)

READ: Final = "cache.read"
READ_NEWEST: Final = "cache.read_newest"
"""The query types for a `ReadQuestion`. Results of `READ_NEWEST` are not cached by the client."""
RENEW: Final = "cache.renew"
LEAVE: Final = "cache.leave"
SEE: Final = "cache.see"
SHOW: Final = "cache.show"
COUNT: Final = "cache.count"
LIST: Final = "cache.list"

NUMBER_MAX: Final = (1 << 63) - 1
TTL_MS_MAX: Final = 1 << 40
"""Maximum TTL, about 35 years."""
BOUNDS: Final = (
    *((field, -NUMBER_MAX, NUMBER_MAX) for field in ("value", "by", "initial")),
    ("expected", -1, NUMBER_MAX),
    ("change", int(min(OwnedChange)), int(max(OwnedChange))),
    *((field, 0, NUMBER_MAX) for field in ("term", "epoch", "seen", "number")),
)
COUNTED_MAX: Final = 5_000
"""Maximum number of keys that a shard scans to count them. Each takes 1 to 2 microseconds."""
SHARD_PAGE_KEYS: Final = 200
"""Maximum number of keys that one shard examines for a `KeyPage`, about 100 KiB at most."""
PAGE_KEYS: Final = 1_000
"""Maximum number of keys in the `KeyPage` that a client receives."""

_page = msgspec.msgpack.Decoder(KeyPage)
_counts = msgspec.msgpack.Decoder(dict[str, int])


class ReadQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that a `ReadCache` operation sends to one shard.

    The response has one item per key: a `Read`, or 0 if the value didn't fit in the response.
    """

    session: int
    keys: list[bytes]


class RenewQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A request to renew a session's cache lease (`RenewCache`).

    The response is a `Renewed`, or None if the client must retry.
    """

    session: int
    term: int
    epoch: int
    seen: int


class LeaveQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A request to release a session's cached copies (`LeaveCache`). The response is None."""

    session: int


class SeeQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A session's acknowledgement of invalidations (`SeeInvalidated`). The response is None."""

    session: int
    term: int
    number: int


class ShowQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A request for the state of one key (`ShowCached`). The response is a `CachedView` or None."""

    vhost: str
    cache: str
    key: str


class CountKeysQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `CountCaches` sends to one shard. The response has a key count per cache.

    If the query names a cache, the shard counts at most `COUNTED_MAX` keys and responds with
    `COUNTED_MAX` + 1 if there are more.
    """

    vhost: str
    cache: str | None = None
    prefix: str = ""


class ListQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `ListCached` sends to one shard. The response is a `KeyPage`."""

    vhost: str
    cache: str
    prefix: str
    after: str


# --- validation ---------------------------------------------------------------------------


def check_fields(caller: plans.Caller, operation: CacheOperation, config: Config) -> None:
    """Raise `OperationRefused` if a field of the operation is invalid or exceeds a limit."""
    value = getattr(operation, "value", b"")
    if isinstance(value, bytes):
        for limit in (
            "cache_value_bytes_max",
            "body_bytes_max",
        ):  # like a message body, a value must fit in a frame
            if len(value) > (most := getattr(config, limit)):
                text = f"value has {len(value)} bytes; the limit is {most} ({limit})"
                raise plans.OperationRefused(Code.CONTENT_TOO_LARGE, text)
    plans.reject_if(_names_fault(caller, operation, config) or _numbers_fault(operation, config))
    if isinstance(operation, p.FlushCache | p.DeleteCached) and (
        text := deletion_error(operation.cache, getattr(operation, "key", None))
    ):
        raise plans.OperationRefused(Code.ACCESS_REFUSED, text)


def _names_fault(caller: plans.Caller, operation: CacheOperation, config: Config) -> str:
    cache = getattr(operation, "cache", None)
    if cache is None:
        return ""
    if not cache:
        return "the cache name must not be empty"
    if "\0" in cache or "\0" in caller.vhost:
        return "cache and virtual host names must not contain a NUL character"
    if fault := config.length_error("cache", cache, "name_bytes_max"):
        return fault
    if isinstance(operation, p.ReadCache):
        keys = [(f"keys[{at}]", key) for at, key in enumerate(operation.keys)]
    elif isinstance(operation, p.FlushCache | p.CountCaches | p.ListCached):
        fault = config.length_error("after", getattr(operation, "after", ""), "key_bytes_max")
        return fault or config.length_error("prefix", operation.prefix, "key_bytes_max")
    else:
        keys = [("key", getattr(operation, "key", ""))]
    for field, key in keys:
        if not key:
            return f"{field} is empty"
        if fault := config.length_error(field, key, "key_bytes_max"):
            return fault
    return ""


def _numbers_fault(operation: CacheOperation, config: Config) -> str:
    if fault := plans.range_error(operation, BOUNDS):
        return fault
    if isinstance(operation, OfShard) and not 0 < operation.shard < config.shards:
        return f"shard {operation.shard} is not between 1 and {config.shards - 1}"
    ttl_ms = getattr(operation, "ttl_ms", 0)
    if isinstance(operation, p.JoinCache):
        low, high = config.cache_lease_ms_min, config.cache_lease_ms_max
        if not low <= ttl_ms <= high:
            limits = "(cache_lease_ms_min, cache_lease_ms_max)"
            return f"lease ttl_ms {ttl_ms} is not between {low} and {high} {limits}"
    elif ttl_ms == -1 and isinstance(operation, p.ReturnCached):
        pass  # keep the current TTL
    elif not 0 <= ttl_ms <= TTL_MS_MAX:
        return f"ttl_ms {ttl_ms} is not between 0 and {TTL_MS_MAX}"
    return ""


# --- plans --------------------------------------------------------------------------------


def cache_plan(caller: plans.Caller, operation: CacheOperation, config: Config) -> plans.Plan:
    """Return the commands or queries that execute a valid operation."""
    match operation:
        case p.ReadCache():
            return _read_plan(caller, operation, config)
        case p.FlushCache(cache=cache, prefix=prefix):
            return _flush_saga(
                caller, operation.seq, cache_key(caller.vhost, cache, prefix), config.shards
            )
        case p.JoinCache(shard=shard):
            command = convert_struct(c.CacheJoin, operation, caller)
            return [plans.Send(shard, c.encode(command))]
        case p.RenewCache(shard=shard):
            return plans.make_query(shard, RENEW, convert_struct(RenewQuestion, operation, caller))
        case p.LeaveCache(shard=shard):
            return plans.make_query(shard, LEAVE, convert_struct(LeaveQuestion, operation, caller))
        case p.SeeInvalidated(shard=shard):
            return plans.make_query(shard, SEE, convert_struct(SeeQuestion, operation, caller))
        case p.ShowCached(cache=cache, key=key):
            shard = cache_shard(caller.vhost, cache, key, config.shards)
            return plans.make_query(shard, SHOW, convert_struct(ShowQuestion, operation, caller))
        case p.CountCaches() if operation.prefix and not caller.sees_content:
            # Such counts would spell out a key, which can contain a memoized function's arguments.
            text = "counting the keys with a prefix requires the app role"
            raise plans.OperationRefused(Code.ACCESS_REFUSED, text)
        case p.CountCaches(seq=seq):
            return _count_plan(seq, convert_struct(CountKeysQuestion, operation, caller), config)
        case p.ListCached(seq=seq):
            return _list_plan(seq, convert_struct(ListQuestion, operation, caller), config)
        case _:
            shard = cache_shard(caller.vhost, operation.cache, operation.key, config.shards)
            name = cache_key(caller.vhost, operation.cache, operation.key)
            changed = c.command_for(operation, caller, key=name)
            return [plans.Send(shard, c.encode(changed))]


def _flush_saga(caller: plans.Caller, seq: int, prefix: bytes, shards: int) -> plans.Saga:
    """Flush the shards one at a time and respond with the total number of keys removed.

    If the client retries the operation, no shard is flushed twice.
    """
    removed = 0
    command = c.encode(c.CacheFlush(caller.session, seq, caller.floor, prefix))
    for shard in range(1, shards):
        flushed = yield plans.Send(shard, command)
        if not isinstance(flushed, ReplyRecord) or not isinstance(flushed.value, int):
            raise plans.reused_seq_error(seq)
        removed += flushed.value
    return p.Replied(seq, removed)


def _read_plan(caller: plans.Caller, operation: p.ReadCache, config: Config) -> plans.Plan:
    keys, vhost, cache = operation.keys, caller.vhost, operation.cache
    parts = plans.group_keys_by_shard(cache_shard(vhost, cache, key, config.shards) for key in keys)
    kind, queries = READ_NEWEST if operation.newest else READ, []
    for shard, places in parts:
        question = ReadQuestion(
            caller.session, [cache_key(vhost, cache, keys[at]) for at in places]
        )
        queries.append(plans.make_query(shard, plans.kind_for_count(kind, len(places)), question))
    if len(queries) == 1 and operation.types:
        return queries[0]  # a single shard's response is forwarded unchanged
    seq, count = operation.seq, len(keys)

    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        joined: list[Any] = [0] * count
        for (_, places), answer in zip(parts, answers, strict=True):
            for at, read in zip(places, msgspec.msgpack.decode(answer), strict=True):
                joined[at] = read if operation.types else _without_types(read)
        return p.Replied(seq, joined)

    return plans.Gather(queries, join)


def _without_types(answer: Any) -> Any:
    if answer and isinstance((read := Read(*answer)).value, bytes):
        return read._replace(value=split_types(read.value)[0])
    return answer


def _count_plan(seq: int, question: CountKeysQuestion, config: Config) -> plans.Gather:
    most = COUNTED_MAX if question.cache is not None else None

    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        total: Counter[str] = Counter()
        cut = False
        for answer in answers:
            counts = _counts.decode(answer)
            cut = cut or (most is not None and max(counts.values(), default=0) > most)
            total.update({name: min(count, most or count) for name, count in counts.items()})
        views = [CacheView(cache=name, keys=total[name], cut=cut) for name in sorted(total)]
        return p.Replied(seq, views)

    return plans.Gather(
        [plans.make_query(shard, COUNT, question) for shard in range(1, config.shards)], join
    )


def _list_plan(seq: int, question: ListQuestion, config: Config) -> plans.Gather:
    def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
        pages = [_page.decode(answer) for answer in answers]
        # The list is complete only up to the earliest key at which a shard stopped.
        after = min((page.after for page in pages if page.after), default="")
        keys = sorted(key for page in pages for key in page.keys if not after or key <= after)
        if len(keys) > PAGE_KEYS:
            keys, after = keys[:PAGE_KEYS], keys[PAGE_KEYS - 1]
        return p.Replied(seq, KeyPage(keys, after))

    return plans.Gather(
        [plans.make_query(shard, LIST, question) for shard in range(1, config.shards)], join
    )
