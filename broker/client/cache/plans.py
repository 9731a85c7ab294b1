"""Translates cache method calls into requests, and their responses into return values.

A `Plan` is built and validated before anything is sent. In a volatile cache, a write becomes a
local edit instead of an operation.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from broker.client.cache.copies import (
    CachedData,
    CacheRequest,
    CacheSettings,
    CacheWrite,
    ChangeWatch,
    CopyTable,
    Data,
    Edit,
    EditRequest,
    EditResult,
    FlushRequest,
    ReadRequest,
    StoreComputedRequest,
    WriteRequest,
)
from broker.client.cache.serializers import NUMBER_MAX, deserialize, serialize, serializer_of
from broker.client.session.checks import (
    check_key,
    check_number,
    check_text,
    checked_keys,
    ttl_in_ms,
)
from broker.errors import (
    ContentTooLarge,
    InvalidArgument,
    NotFound,
    PreconditionFailed,
    RaftMQError,
)
from broker.protocol import AddCached, DeleteCached, PutCached, TouchCached
from broker.wire.cache import ScheduleEdit, Written

ANY: Final = -NUMBER_MAX - 1
"""Expected version for an unconditional write. No key has it, and no caller can pass it."""
VOLATILE_BYTES_MAX: Final = 1 << 20
"""Maximum size of a value in a volatile cache.

The client enforces this limit, because the leader sees the value only after the write has returned.
"""


@dataclass(frozen=True, slots=True)
class Plan[T]:
    """The requests for one cache call and the function that computes its result.

    Attributes:
        asks: Creates the requests, given the session's copy table.
        answer: Computes the call's return value from the results of those requests.
    """

    asks: Callable[[CopyTable], Sequence[CacheRequest]]
    answer: Callable[[Sequence[Any]], T]
    edit: tuple[str, Edit] | None = None
    """The key and its edit, if the plan consists of a single local write."""


class CachePlans:
    """Validates the arguments of a cache's calls and builds their plans."""

    def __init__(self, options: CacheSettings) -> None:
        self._name, self._volatile = options.name, options.volatile
        self._serializer = serializer_of(options.serializer)

    def read(self, found: CachedData) -> Any:
        """Decode a cache entry's value, or return None if it has none."""
        return None if found.data is None else deserialize(self._serializer, found.data)

    def as_stored(self, value: Any) -> Any:
        """Round-trip a value through the serializer, to match what a later read returns."""
        return deserialize(self._serializer, self.encode_value(value))

    def encode_value(self, value: Any) -> bytes | int:
        """Serialize a value, enforcing the size limit of a volatile cache."""
        data = serialize(self._serializer, value)
        if self._volatile and isinstance(data, bytes) and len(data) > VOLATILE_BYTES_MAX:
            text = f"value has {len(data)} bytes; the limit is {VOLATILE_BYTES_MAX}"
            raise ContentTooLarge(f"{text} in a volatile cache")
        return data

    # --- reading --------------------------------------------------------------------------

    def fetch(self, keys: Iterable[str], *, newest: bool = False) -> Plan[dict[str, CachedData]]:
        """Return the plan for reading keys. Its result maps each existing key to its entry."""
        asked = checked_keys(keys)
        return Plan(
            lambda table: (ReadRequest(table, asked, newest=newest),) if asked else (),
            lambda values: {
                key: found
                for each in values
                for key, found in each.items()
                if found.data is not None
            },
        )

    # --- writing --------------------------------------------------------------------------

    def put(self, values: Mapping[str, Any], ttl: float) -> Plan[list[int]]:
        """Return the plan for writing several values. Its result is the list of new versions."""
        checked_keys(values)
        ttl_ms = ttl_in_ms(ttl)
        stored = [(key, self.encode_value(value)) for key, value in values.items()]
        if self._volatile:
            return self._edits([(key, _put(data, ttl_ms, ANY)) for key, data in stored], list)
        return self._writes(
            [PutCached(0, self._name, key, data, ttl_ms) for key, data in stored],
            lambda answers: [written.version for written in answers],
        )

    def put_one(self, key: str, value: Any, ttl: float) -> Plan[int]:
        """Return the plan for writing one value. Its result is the new version."""
        check_key("key", key)
        many = self.put({key: value}, ttl)
        return Plan(many.asks, lambda values: many.answer(values)[0], many.edit)

    def put_if(
        self, key: str, value: Any, version: int, ttl: float, purpose: ScheduleEdit | None = None
    ) -> Plan[bool]:
        """Return the plan for writing a value only if the key is at `version`.

        Version 0 requires that the key does not exist. The result is True if the value was stored.
        """
        check_key("key", key)
        check_number("version", version, -NUMBER_MAX, NUMBER_MAX)
        data, ttl_ms = self.encode_value(value), ttl_in_ms(ttl)
        if self._volatile:
            edit = _put(data, ttl_ms, version)
            return self._edits([(key, edit)], lambda answers: answers[0] is not None)
        if version < 0:  # negative versions exist only locally, in volatile caches
            return Plan(lambda _: (), lambda _: False)
        put = PutCached(0, self._name, key, data, ttl_ms, version, purpose)
        return self._writes([put], _is_done)

    def store_computed(self, watch: ChangeWatch, value: Any, ttl: float) -> Plan[bool]:
        """Return the plan for storing a computed value, unless `watch` detected a change.

        The result is True if the value was stored.
        """
        data, ttl_ms = self.encode_value(value), ttl_in_ms(ttl)
        if self._volatile:
            edit = _put_unbroken(watch, data, ttl_ms)
            return self._edits([(watch.key, edit)], lambda answers: answers[0] is not None)
        if watch.broken:
            return Plan(lambda _: (), lambda _: False)
        if not watch.is_tracked:
            return self.put_if(watch.key, value, 0, ttl)
        return Plan(
            lambda table: (StoreComputedRequest(table, watch, data, ttl_ms),),
            lambda values: values[0],
        )

    def delete(self, keys: Iterable[str]) -> Plan[int]:
        """Return the plan for deleting keys. Its result is the number of keys that existed."""
        names = dict.fromkeys(checked_keys(keys))
        if self._volatile:
            return self._edits([(key, _delete) for key in names], sum)
        return self._writes(
            [DeleteCached(0, self._name, key) for key in names],
            lambda answers: sum(written.done for written in answers),
        )

    def add(self, key: str, by: int = 1, initial: int | None = 0, ttl: float = 0.0) -> Plan[int]:
        """Return the plan for incrementing a counter. Its result is the new value."""
        check_key("key", key)
        check_number("by", by, -NUMBER_MAX, NUMBER_MAX)
        if initial is not None:
            check_number("initial", initial, -NUMBER_MAX, NUMBER_MAX)
        ttl_ms = ttl_in_ms(ttl)
        if self._volatile:
            return self._edits([(key, _add(by, initial, ttl_ms))], lambda answers: answers[0])

        def total(answers: Sequence[Written]) -> int:
            number = answers[0].number
            if not answers[0].done or number is None:
                raise _missing_counter_error(key)
            return number

        return self._writes([AddCached(0, self._name, key, by, ttl_ms, initial)], total)

    def touch(self, key: str, ttl: float) -> Plan[bool]:
        """Return the plan for changing a key's TTL. Its result is True if the key exists."""
        check_key("key", key)
        ttl_ms = ttl_in_ms(ttl)
        if self._volatile:
            return self._edits([(key, _touch(ttl_ms))], lambda answers: answers[0], blind=False)
        return self._writes([TouchCached(0, self._name, key, ttl_ms)], _is_done)

    def flush(self, prefix: str) -> Plan[int]:
        """Return the plan for deleting all keys with a prefix. Its result is the number deleted."""
        if check_text("prefix", prefix):
            check_key("prefix", prefix)
        return Plan(lambda table: (FlushRequest(table, prefix),), lambda values: values[0])

    @staticmethod
    def _writes[T](
        operations: Sequence[CacheWrite], answer: Callable[[Sequence[Written]], T]
    ) -> Plan[T]:
        return Plan(lambda table: [WriteRequest(table, each) for each in operations], answer)

    @staticmethod
    def _edits[T](
        edits: Sequence[tuple[str, Edit]],
        answer: Callable[[Sequence[Any]], T],
        *,
        blind: bool = True,
    ) -> Plan[T]:
        def on_response(answers: Sequence[Any]) -> T:
            for each in answers:
                if isinstance(each, RaftMQError):
                    raise each
            return answer(answers)

        return Plan(
            lambda table: [EditRequest(table, key, edit, blind=blind) for key, edit in edits],
            on_response,
            edits[0] if len(edits) == 1 else None,
        )


def _is_done(answers: Sequence[Written]) -> bool:
    return answers[0].done


def _put(data: bytes | int, ttl_ms: int, expected: int) -> Edit:
    """Return an edit that stores `data` if the key is at version `expected`.

    The edit's result is the new version, or None on a version mismatch.
    """

    def edit(_: Data, version: int, next_version: int) -> EditResult:
        if expected not in (ANY, version):
            return EditResult(None)
        return EditResult(next_version, True, data, ttl_ms)

    return edit


def _put_unbroken(watch: ChangeWatch, data: bytes | int, ttl_ms: int) -> Edit:
    """Return an edit that stores `data` if the key is missing and `watch` detected no change."""
    put = _put(data, ttl_ms, 0)

    def edit(stands: Data, version: int, next_version: int) -> EditResult:
        return EditResult(None) if watch.broken else put(stands, version, next_version)

    return edit


def _delete(data: Data, _: int, __: int) -> EditResult:
    return EditResult(data is not None, data is not None)


def _add(by: int, initial: int | None, ttl_ms: int) -> Edit:
    def edit(data: Data, _: int, __: int) -> EditResult:
        if isinstance(data, bytes):
            return EditResult(PreconditionFailed("the value of this key is not a number"))
        before = initial if data is None else data
        if before is None:
            return EditResult(_missing_counter_error("this key"))
        total = before + by
        if not -NUMBER_MAX <= total <= NUMBER_MAX:
            return EditResult(InvalidArgument(f"the result {total} does not fit in 64 bits"))
        return EditResult(total, True, total, ttl_ms or None)

    return edit


def _touch(ttl_ms: int) -> Edit:
    def edit(data: Data, _: int, __: int) -> EditResult:
        return EditResult(data is not None, data is not None, data, ttl_ms)

    return edit


def _missing_counter_error(key: str) -> NotFound:
    return NotFound(f"{key!r} has no value to increment; pass an initial value")
