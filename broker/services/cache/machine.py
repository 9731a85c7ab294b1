"""The replicated state machine for one shard's cache keys: values, expiry times and owners.

The state has three parts:

- `_table` maps each key to its version, numeric value and expiry time. Byte values are not kept in
  memory; they are read from the log, with the version as their ID. Version 0 means that the key has
  an owner but no value.
- `_alive` holds the versions whose bytes are still needed.
- `_rights` holds the sessions that use this shard's cache, and the keys that they own.

Keys never expire through the passage of time alone. The leader first invalidates all copies of an
expired key and then removes it with a `CacheExpire` command.
"""

from array import array
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, get_args

import msgspec

from broker.core.shard.contract import (
    Answer,
    Apply,
    Context,
    Machine,
    MachineState,
    Refusal,
    SpaceOwner,
)
from broker.core.structures.key_table import KeyEntry, KeyTable
from broker.core.structures.sorted_ids import SortedIds, pack_numbers
from broker.errors import Code
from broker.services.cache.owners import JoinedSession, JoinedSessionState, KeyOwners
from broker.wire import commands as c
from broker.wire.base import Command
from broker.wire.cache import OwnedChange, Written
from broker.wire.lasting_limits import LastingLimit
from broker.wire.pressure import CACHE

NUMBER_MAX: Final = (1 << 63) - 1
_NOTHING: Final = KeyEntry(0, None, 0)


class StoredValue(NamedTuple):
    """A key's value or the location of its bytes, with its version and expiry time."""

    id: int  #: ID of the command that holds the bytes; 0 if the value is a number
    number: int | None
    version: int
    expires_ms: int  #: Unix time; 0 means no expiry


class CacheState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of the key table and the joined sessions, excluding byte values."""

    keys: list[bytes] = []
    versions: bytes = b""
    numbers: bytes = b""
    expires: bytes = b""
    nodes: list[JoinedSessionState] = []


_decoder = msgspec.msgpack.Decoder(CacheState)


class CacheMachine(Machine):
    """The state machine that applies the cache commands in one shard's log."""

    for_clients = (c.CacheJoin, *get_args(c.CacheWrite))

    def __init__(self, context: Context) -> None:
        self._context = context
        self._table = KeyTable()
        self._alive = SortedIds()
        self._rights = KeyOwners()
        self._operations: dict[type[Command], Apply] = {
            c.CacheJoin: self._join,
            c.CachePut: self._put,
            c.CacheAdd: self._add,
            c.CacheDelete: self._delete,
            c.CacheTouch: self._touch,
            c.CacheFlush: self._flush,
            c.CacheOwn: self._own,
            c.CacheReturn: self._take_back,
        }

    def commands(self) -> dict[type[Command], Apply]:
        return {
            **dict.fromkeys(self._operations, self._execute),
            c.CacheExpire: self._expire,
            c.CacheFence: self._fence,
        }

    # --- views ----------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of keys, including those that have an owner but no value."""
        return len(self._table)

    @property
    def is_used(self) -> bool:
        """Whether the shard has any cache keys, or any sessions that use its cache."""
        return bool(self._table or self._rights)

    def stored_value(self, key: bytes) -> StoredValue | None:
        """Return a key's value or None. Expired values are returned until they are removed."""
        version, number, expires_ms = self._table.get(key) or _NOTHING
        if not version:
            return None
        return StoredValue(version if number is None else 0, number, version, expires_ms)

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        """Return up to `limit` keys with the prefix, in order, starting after `after`."""
        start = prefix if after is None else max(prefix, after + b"\0")
        found = takewhile(lambda key: key.startswith(prefix), self._table.keys_from(start))
        return list(islice((key for key in found if self.stored_value(key) is not None), limit))

    def scan(self, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
        """Like `keys`, but include the keys that have an owner and no stored value."""
        found = self._table.keys_from(max(prefix, after + b"\0"))
        return list(islice(takewhile(lambda key: key.startswith(prefix), found), limit))

    def counts(self, vhost: str) -> dict[str, int]:
        """Return the number of keys in each cache of a virtual host, including valueless keys."""
        own, counts = f"{vhost}\0".encode(), self._table.count_by(_cache_of)
        return {
            name[len(own) :].decode(): count
            for name, count in counts.items()
            if name.startswith(own)
        }

    def owner(self, key: bytes) -> int | None:
        """Return the session that owns a key and may change it in its client's memory, or None."""
        return self._rights.owner(key)

    def node(self, session: int) -> JoinedSession | None:
        """Return the record of a session that uses this cache, or None. Do not modify it."""
        return self._rights.node(session)

    def nodes(self) -> Iterator[JoinedSession]:
        """Return an iterator over the sessions that use this shard's cache.

        Consume the iterator before the next log entry is applied.
        """
        return self._rights.nodes()

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        """Return up to `limit` keys that have expired."""
        return self._table.expired_keys(now_ms, limit)

    def expiry_ms(self) -> int | None:
        """Return a Unix time in ms before which no key expires, or None."""
        return self._table.next_expiry_ms()

    def ids_between(self, low: int, high: int) -> array[int]:
        """Return the IDs of the stored byte values from `low` to `high` inclusive, in order."""
        return self._alive.between(low, high)

    def owners(self) -> list[SpaceOwner]:
        return [SpaceOwner(CACHE, self.count_between, self.ids_between, memory=130 * len(self))]

    def count_between(self, low: int, high: int) -> int:
        return self._alive.count_between(low, high)

    def sizes(self) -> dict[str, int]:
        return {"cached": len(self)}

    # --- commands -------------------------------------------------------------------------

    def end_session(self, session: int) -> None:
        """Mark a session as ended. It keeps its keys until its lease expires."""
        self._rights.end_session(session)

    def _expire(self, command: c.CacheExpire) -> None:
        """Remove the listed keys that had expired by the time given in the command."""
        for key in command.keys:
            entry = self._table.get(key) or _NOTHING
            if 0 < entry.expires_ms <= command.until_ms:
                self._rights.revoke(key)
                self._remove(key, entry)

    def _fence(self, command: c.CacheFence) -> None:
        """Revoke all keys that a session owns, unless its epoch is later than the command's."""
        for key in self._rights.fence(command.session, command.epoch):
            self._forget_if_unused(key)

    def _execute(self, command: c.CacheJoin | c.CacheWrite) -> Answer:
        """Execute a client's command, unless its session has ended."""
        if self._rights.is_over(command.session):
            # sent before the session ended
            return Refusal(Code.SESSION_EXPIRED, "the session has ended")
        done = self._operations[type(command)](command)
        if isinstance(command, c.CacheChange) and command.crowded and isinstance(done, Written):
            return done._replace(crowded=True)
        return done

    def _join(self, command: c.CacheJoin) -> tuple[int, int] | Refusal:
        return self._rights.join(command, self._context.limits)

    def _delete(self, command: c.CacheDelete) -> Written:
        entry = self._table.get(command.key) or _NOTHING
        if not entry.version or command.expected not in (-1, entry.version):
            return self._written(entry, is_done=False)
        self._rights.revoke(command.key)
        self._remove(command.key, entry)
        return self._written(_NOTHING)

    def _touch(self, command: c.CacheTouch) -> Written:
        entry = self._table.get(command.key) or _NOTHING
        if not entry.version:
            return self._written(entry, is_done=False)
        self._rights.revoke(command.key)
        expires_ms = self._expiry_for(command.ttl_ms)
        self._table.put(command.key, entry._replace(expires_ms=expires_ms))
        return self._written(entry)

    def _put(self, command: c.CachePut) -> Written | Refusal:
        key, value = command.key, command.value
        before = self._table.get(key)
        entry = before or _NOTHING
        if command.expected not in (-1, entry.version):
            return self._written(entry, is_done=False)
        if refusal := _too_large(value) or self._limit_rejection(before):
            return refusal
        self._rights.revoke(key)
        return self._store(key, entry, value, self._expiry_for(command.ttl_ms))

    def _add(self, command: c.CacheAdd) -> Written | Refusal:
        key = command.key
        before = self._table.get(key)
        entry = before or _NOTHING
        if entry.version and entry.number is None:
            text = "this key holds a value that is not a number: store a number in it first"
            return Refusal(Code.PRECONDITION_FAILED, text)
        number = entry.number if entry.version else command.initial
        if number is None:
            return self._written(entry, is_done=False)
        number += command.by
        if refusal := _too_large(number) or self._limit_rejection(before):
            return refusal
        self._rights.revoke(key)
        expires_ms = self._expiry_for(command.ttl_ms) or entry.expires_ms
        return self._store(key, entry, number, expires_ms)

    def _flush(self, command: c.CacheFlush) -> int:
        gone = self._table.pop_prefix(command.prefix)
        self._rights.revoke_all(gone.keys_from(b""))
        self._alive = _without(self._alive, gone.plain_versions())
        return len(gone)

    def _own(self, command: c.CacheOwn) -> Written | Refusal:
        key, session = command.key, command.session
        before = self._table.get(key)
        if not self._rights.is_owner(key, session, command.epoch):
            if refusal := self._rights.fault(
                command, self._context.limits
            ) or self._limit_rejection(before):
                return refusal
            if before is None:
                self._table.put(key, _NOTHING)
            self._rights.set_owner(key, session)
        return self._written(before or _NOTHING)

    def _take_back(self, command: c.CacheReturn) -> Written | Refusal:
        """Store the changes that a key's owner has made in its client's memory.

        The limit on the number of keys doesn't apply, because an owned key is already in the table.
        """
        key, value = command.key, command.value
        entry = self._table.get(key) or _NOTHING
        if not self._rights.is_owner(key, command.session, command.epoch):
            return self._written(entry, is_done=False)
        if refusal := _too_large(value):
            return refusal
        if not command.keep:
            self._rights.revoke(key)
        if command.change == OwnedChange.VALUE:
            expires_ms = self._expiry_for(command.ttl_ms)
            if command.ttl_ms < 0:
                expires_ms = entry.expires_ms
            return self._store(key, entry, value, expires_ms)
        if command.change == OwnedChange.DELETED:
            self._remove(key, entry)
            return self._written(_NOTHING)
        self._forget_if_unused(key)
        return self._written(entry)

    # --- keys -----------------------------------------------------------------------------

    def _store(self, key: bytes, before: KeyEntry, value: bytes | int, expires_ms: int) -> Written:
        if before.version and before.number is None:
            self._alive.discard(before.version)
        id, number = self._context.id, value if isinstance(value, int) else None
        if number is None:
            self._alive.add(id)
        entry = KeyEntry(id, number, expires_ms)
        self._table.put(key, entry)
        return self._written(entry)

    def _remove(self, key: bytes, entry: KeyEntry) -> None:
        """Remove a key's value. The key stays in the table while a session owns it."""
        if entry.version and entry.number is None:
            self._alive.discard(entry.version)
        self._table.put(key, _NOTHING)
        self._forget_if_unused(key)

    def _forget_if_unused(self, key: bytes) -> None:
        """Remove a key from the table if it has neither a value nor an owner."""
        if self._table.get(key) == _NOTHING and self._rights.owner(key) is None:
            self._table.remove(key)

    def _written(self, stands: KeyEntry, *, is_done: bool = True) -> Written:
        """Build the response to a write. `stands` is the key's entry after the command."""
        return Written(is_done, stands.version, self._context.index, stands.number)

    def _expiry_for(self, ttl_ms: int) -> int:
        return min(self._context.now_ms + ttl_ms, NUMBER_MAX) if ttl_ms > 0 else 0

    def _limit_rejection(self, before: KeyEntry | None) -> Refusal | None:
        """Return a rejection if a write would add a key to a full shard, otherwise None."""
        if before is not None or len(self._table) < self._context.limits.cache_keys_per_shard_max:
            return None
        return Refusal(Code.RESOURCE_EXHAUSTED, LastingLimit.CACHED_KEYS.format(len(self._table)))

    # --- checkpoints ----------------------------------------------------------------------

    def save(self) -> dict[str, Any]:
        """Return the cache's state for a checkpoint. Equivalent replicas return equal states."""
        return {"cache": CacheState(*self._table.packed(), self._rights.state())}

    def load(self, saved: MachineState) -> None:
        """Restore the cache from a checkpoint."""
        state = _decoder.decode(saved.cache)
        self._table = KeyTable((state.keys, state.versions, state.numbers, state.expires))
        self._rights.load(state.nodes)
        self._alive = _sorted_ids(self._table.plain_versions())

    def check(self) -> None:
        """Assert the invariants that hold between commands."""
        self._table.check()
        self._alive.check()
        self._rights.check()
        assert list(self._alive) == sorted(self._table.plain_versions())
        there = dict(self._table)
        for key, entry in there.items():
            assert entry.version or (entry == _NOTHING and self._rights.owner(key) is not None)
        for node in self.nodes():
            assert all(key in there for key in node.owned)


def _too_large(value: bytes | int) -> Refusal | None:
    if isinstance(value, bytes) or abs(value) <= NUMBER_MAX:
        return None
    text = f"{value} is outside the 64-bit range of {-NUMBER_MAX} to {NUMBER_MAX}"
    return Refusal(Code.INVALID_ARGUMENT, text)


def _cache_of(key: bytes) -> bytes:
    """Return the prefix that identifies a key's cache: virtual host, NUL and cache name."""
    return key[: key.find(0, key.find(0) + 1)]


def _without(ids: SortedIds, gone: array[int]) -> SortedIds:
    """Remove IDs from a sorted set and return the result.

    A single removal takes about a microsecond, so the set is rebuilt if many IDs are removed.
    """
    if len(gone) * 8 < len(ids):
        for id in gone:
            ids.discard(id)
        return ids
    lost = frozenset(gone)
    return _sorted_ids(array("Q", [id for id in ids if id not in lost]))


def _sorted_ids(ids: array[int]) -> SortedIds:
    return SortedIds(pack_numbers([array("Q", sorted(ids))]))
