r"""Reads and writes cache keys through their shard leaders.

A read is served immediately if the key has a local copy and a valid lease. An expired lease is
renewed first. If there is no copy, the client sends `ReadCache`, combining concurrent reads of a
key into one request. It uses the response only if that comes from the current leader while the
lease is valid, and otherwise retries. The value is kept as a local copy if the leader allows it and
the key has not been invalidated in the meantime.

A write drops the local copy and is resent until it is acknowledged, even if its caller has given
up. The new value is then cached, unless the key has been invalidated in the meantime. The key is
not cached while the write is pending, because the leader sends invalidations for a write only to
other sessions.
"""

from collections.abc import Collection, Iterable
from functools import partial
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.client.cache.copies import (
    NEVER,
    CachedData,
    CopyTable,
    Data,
    FlushRequest,
    PendingKeyOperations,
    ReadRequest,
    WriteOutcome,
    WriteRequest,
)
from broker.client.cache.leases import DirectoryLeases
from broker.client.cache.local_copy import DirectoryLease, LocalCopy
from broker.client.session.checks import chunked
from broker.client.session.sender import Sender
from broker.errors import RaftMQError
from broker.wire.cache import Copy, CopyAction, CopyEvent, Read, Written

KEYS_PER_OPERATION: Final = 1_000


class CacheReads:
    """Reads keys from their leaders and caches the results locally."""

    def __init__(self, sender: Sender, leases: DirectoryLeases) -> None:
        self._sender, self._leases = sender, leases

    def read(self, ask: ReadRequest, keys: Collection[str]) -> None:
        """Read keys for a request, from valid local copies or from the leaders."""
        table, now = ask.table, self._sender.lease_clock()
        wanted: list[str] = []
        unsure: dict[DirectoryLease, list[str]] = {}
        for key in keys:
            found = table.get_entry(key)
            if found is not None:
                table.counts.hits += 1
                ask.add(key, found)
                continue
            lease = table.lease_of(key)
            lease.used = True
            if lease.is_live(now):
                if self._register_read(ask, key):
                    wanted.append(key)
            else:
                unsure.setdefault(lease, []).append(key)
        for lease, some in unsure.items():
            self._leases.when_live(lease, ask, partial(self.read, ask, some))
        for part in chunked(wanted, KEYS_PER_OPERATION):
            self._send_read(table, part)

    def read_uncached(self, ask: ReadRequest, keys: Collection[str]) -> None:
        """Read keys from the leaders without using a lease or caching the results."""

        def on_response(some: tuple[str, ...], values: Any) -> None:
            sent_ms = self._sender.lease_clock()
            again = []
            for key, value in zip(some, values, strict=True):
                if value:
                    ask.add(key, _to_entry(Read(*value), sent_ms))
                else:
                    again.append(key)
            if again and not ask.done:
                self.read_uncached(ask, again)

        for part in chunked(keys, KEYS_PER_OPERATION):
            self._sender.send(
                lambda seq, part=part: p.ReadCache(
                    seq, ask.table.name, part, newest=True, types=True
                ),  # type: ignore[misc]
                partial(on_response, part),
                ask.fail,
            )

    def _register_read(self, ask: ReadRequest, key: str) -> bool:
        """Record that a request is waiting for a key, and return whether a read must be sent.

        Return False if a read is already pending or another operation blocks the key.
        """
        table = ask.table
        if key in table.copies:
            table.step(key, CopyEvent.EVICT)  # the copy has expired
        work = table.pending_for(key)
        if table.step(key, CopyEvent.READ) is CopyAction.WAIT:
            work.waiting.append((ask, partial(self.read, ask, (key,))))
            return False
        table.counts.misses += 1
        if work.reading:
            work.late.append(ask)
            return False
        work.reading, work.since = True, work.lease.written
        work.asked.append(ask)
        return True

    def _send_read(self, table: CopyTable, keys: tuple[str, ...]) -> None:
        sent_ms = self._sender.lease_clock()
        self._sender.send(
            lambda seq: p.ReadCache(seq, table.name, keys, types=True),
            lambda value: self._on_response(table, keys, sent_ms, value),
            lambda error: self._on_rejected(table, keys, error),
        )

    def _on_response(
        self, table: CopyTable, keys: tuple[str, ...], sent_ms: int, values: Any
    ) -> None:
        again: dict[ReadRequest, list[str]] = {}
        for key, value in zip(keys, values, strict=True):
            work = table.pending[key]
            asked, late = work.asked, work.late
            work.reading, work.asked, work.late = False, [], []
            read = Read(*value) if value else None  # 0 means that it did not fit in the response
            if read is not None:
                self._leases.observe_term(work.lease, read.term)
            # A deposed leader may respond with stale data. Trust the response only while the lease
            # is valid, because no other leader can have accepted a write in that time.
            if (
                read is None
                or read.term != work.lease.term
                or read.as_of < work.since
                or not work.lease.is_live(self._sender.lease_clock())
            ):
                self._skip_caching(table, work)
                late = asked + late
            else:
                found = _to_entry(read, sent_ms)
                if read.keep:
                    table.mark_tracked(key)
                if self._cache_if_valid(table, work, read, found):
                    asked, late = asked + late, []
                for ask in asked:
                    ask.add(key, found)
            for ask in late:
                if not ask.done:
                    again.setdefault(ask, []).append(key)
            table.settle(work)
        for ask, some in again.items():
            self.read(ask, some)

    def _cache_if_valid(
        self, table: CopyTable, work: PendingKeyOperations, read: Read, found: CachedData
    ) -> bool:
        """Cache a value unless the key may have changed since the read. Return True if cached."""
        if (
            not read.keep
            or table.state(work.key) is not Copy.READING  # a local write is pending
            or read.as_of <= work.floor
            or read.as_of < max(work.outcome.as_of, work.returned)
        ):
            self._skip_caching(table, work)
            return False
        kept = LocalCopy(work.key, work.lease, found.data, found.version, found.ends_ms)
        table.step(work.key, CopyEvent.KEPT, kept)
        return True

    @staticmethod
    def _skip_caching(table: CopyTable, work: PendingKeyOperations) -> None:
        if table.state(work.key) is Copy.READING:
            table.step(work.key, CopyEvent.PASSED)

    def _on_rejected(self, table: CopyTable, keys: Iterable[str], error: RaftMQError) -> None:
        for key in keys:
            work = table.pending[key]
            asked = work.asked + work.late
            work.reading, work.asked, work.late = False, [], []
            self._skip_caching(table, work)
            for ask in asked:
                ask.fail(error)
            table.settle(work)


def _to_entry(read: Read, sent_ms: int) -> CachedData:
    """Convert a read response to a cache entry with an expiry time on the lease clock.

    The expiry is slightly early, because it is measured from when the request was sent.
    """
    ends_ms = NEVER if read.ttl_ms < 0 else sent_ms + read.ttl_ms * 99 // 100
    return CachedData(read.value, read.version, ends_ms)


NO_GENERATION: Final = -1
"""Placeholder lease generation for a write that is sent without a valid lease.

The leader may not be tracking the session at that point, so the written value is not cached.
"""


class CacheWrites:
    """Sends cache writes to the shard leaders and caches the written values."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def write(self, ask: WriteRequest) -> None:
        """Send a write, once any conflicting operations on the key have completed."""
        table, key = ask.table, ask.operation.key
        work = table.pending_for(key)
        act = table.step(key, CopyEvent.WRITE)
        table.break_watch(key)  # the leader notifies only other sessions of this write
        if act is CopyAction.WAIT:
            work.waiting.append((ask, lambda: self.write(ask)))
            return
        work.writes += 1
        lease, ask.sent_ms = work.lease, self._sender.lease_clock()
        ask.generation = lease.generation if lease.is_live(ask.sent_ms) else NO_GENERATION
        self._sender.send(
            lambda seq: msgspec.structs.replace(ask.operation, seq=seq),
            lambda value: self._on_written(ask, work, Written(*value)),
            lambda error: self._on_rejected(ask, work, error),
        )

    def flush(self, ask: FlushRequest) -> None:
        """Send a flush. The leaders invalidate all affected copies, including this session's."""
        self._sender.send(
            lambda seq: msgspec.structs.replace(ask.operation, seq=seq), ask.resolve, ask.fail
        )

    def _on_written(self, ask: WriteRequest, work: PendingKeyOperations, written: Written) -> None:
        before, lease = work.outcome, work.lease
        lease.written = max(lease.written, written.as_of)
        if (written.as_of, written.version) >= (before.as_of, before.version):
            kept = _copy_after_write(ask, work, written)
            if written.as_of == before.as_of and not (written.version and before.version):
                kept = None  # one of the two writes is a deletion, and their order is unknown
            work.outcome = WriteOutcome(written.as_of, written.version, ask.generation, kept)
        self._finish_write(ask.table, work)
        ask.resolve(written)

    def _on_rejected(
        self, ask: WriteRequest, work: PendingKeyOperations, error: RaftMQError
    ) -> None:
        self._finish_write(ask.table, work)
        ask.fail(error)

    def _finish_write(self, table: CopyTable, work: PendingKeyOperations) -> None:
        """Finish a write to a key.

        If no other write to the key is pending, cache the written value, provided that it is still
        valid.
        """
        work.writes -= 1
        if work.writes:
            return
        outcome = work.outcome
        if (
            outcome.kept is not None
            and outcome.as_of > work.floor
            # Otherwise the leader may not be tracking this copy.
            and outcome.generation == work.lease.generation
            and work.lease.is_live(self._sender.lease_clock())
        ):
            table.step(work.key, CopyEvent.KEPT, outcome.kept)
        else:
            table.step(work.key, CopyEvent.PASSED)
        work.outcome = outcome._replace(kept=None)
        table.settle(work)


def _copy_after_write(
    ask: WriteRequest, work: PendingKeyOperations, written: Written
) -> LocalCopy | None:
    """Return a local copy of the written value, or None if the value cannot be determined."""
    operation = ask.operation
    if not written.done or written.crowded:
        return None
    data: Data
    ends_ms = NEVER
    match operation:
        case p.PutCached():
            data = operation.value
            if operation.ttl_ms:
                ends_ms = ask.sent_ms + operation.ttl_ms * 99 // 100
        case p.AddCached() if written.number is not None:
            data = written.number  # the leader sends an invalidation when it expires
        case p.DeleteCached():
            data = None
        case _:
            return None
    return LocalCopy(work.key, work.lease, data, written.version, ends_ms)
