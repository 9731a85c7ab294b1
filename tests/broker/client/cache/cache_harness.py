"""A harness for `CacheCoherence` in which the test answers requests in place of the directory."""

import threading
from typing import Any

from broker.client.cache.coherence import CacheCoherence
from broker.client.cache.copies import (
    CachedData,
    CacheSettings,
    CopyTable,
    Edit,
    EditRequest,
    ReadRequest,
    WriteRequest,
)
from broker.client.cache.plans import ANY, _add, _put
from broker.protocol import (
    Invalidated,
    JoinCache,
    OwnCached,
    PutCached,
    ReadCache,
    RenewCache,
)
from broker.wire.cache import CacheLease, Copy, Read, Renewed, Written
from tests.broker.client.part_harness import PartHarness

TTL_MS = 2_000
SHARD = 1
TERM = 5
LASTS_MS = TTL_MS * 99 // 100 - 10


class CacheHarness(PartHarness):
    """A connected `CacheCoherence` with a manual clock and its unanswered requests.

    All keys are in one shard, whose leader is in term 5.
    """

    def __init__(self, *, volatile: bool = False, **options: Any) -> None:
        super().__init__()
        self.term = TERM
        self.epoch = 1
        self.part: CacheCoherence = CacheCoherence(self.sender, "/")
        self.part.shards = 2
        self.table: CopyTable = self.part.table(
            CacheSettings("c", volatile=volatile, **options), threading.RLock(), lambda: None
        )

    # --- leases ---------------------------------------------------------------------------

    def renewed(self, renewal: RenewCache, number: int = 0, as_of: int = 0, **names: Any) -> None:
        """Confirm the lease, together with the invalidations to be applied first."""
        assert renewal.term == self.term
        self.answer(renewal, Renewed(CacheLease.LIVE, self.term, number, as_of, **names))

    def reply_lease(self, renewal: RenewCache, lease: CacheLease) -> None:
        self.answer(renewal, Renewed(lease, self.term, 0, 0))

    def join(self, op: JoinCache | None = None) -> RenewCache:
        """Answer the join and return the first renewal that has the current term."""
        if op is None:
            op = self.one(JoinCache)
        self.answer(op, (self.epoch, TTL_MS))
        renewal: RenewCache = self.one(RenewCache)
        if renewal.term != self.term:
            self.reply_lease(renewal, CacheLease.TERM)
            renewal = self.one(RenewCache)
        assert renewal.epoch == self.epoch
        return renewal

    def invalidate(self, number: int, as_of: int, **names: Any) -> None:
        """Deliver an invalidation from the leader."""
        told = {"everything": False, "keys": [], "prefixes": [], "recalled": []} | names
        self.part.on_invalidated(Invalidated(SHARD, self.term, number, as_of, **told))

    # --- keys -----------------------------------------------------------------------------

    def start_read(self, *keys: str) -> ReadRequest:
        ask = ReadRequest(self.table, keys)
        self.part.submit(ask)
        return ask

    def read(self, op: ReadCache, *values: Any, as_of: int = 100, **how: Any) -> None:
        """Answer a read with `values`, by default at version 1."""
        self.answer(op, [self.read_reply(value, as_of=as_of, **how) for value in values])

    def read_reply(
        self,
        value: Any,
        *,
        as_of: int = 100,
        term: int | None = None,
        keep: bool = True,
        version: int = 1,
        ttl_ms: int = -1,
    ) -> Read:
        version = 0 if value is None else version
        return Read(SHARD, term or self.term, as_of, keep, version, value, ttl_ms)

    def reading(self, *keys: str) -> tuple[ReadRequest, ReadCache]:
        """Start a read under a valid lease and return the call and the request sent."""
        ask = self.start_read(*keys)
        while True:
            said = self.take_sent()
            for op in said:
                if type(op) is JoinCache:
                    self.renewed(self.join(op))
                elif type(op) is RenewCache:
                    self.renewed(op, op.seen)
                elif type(op) is ReadCache and set(keys) & set(op.keys):
                    return ask, op
            assert said, "no read request was sent"

    def shared(self, key: str = "a", value: Any = b"1", **how: Any) -> None:
        """Create a shared copy of `key`."""
        ask, op = self.reading(key)
        self.read(op, value, **how)
        assert ask.done and self.state(key) is Copy.SHARED

    def hit(self, key: str = "a") -> Any:
        """Return the locally readable value of `key`, or "miss" if a request is needed."""
        kept = self.table.copies.get(key)
        if kept is None:
            return "miss"
        if self.now_ms < kept.lease.deadline_ms and self.now_ms < kept.ends_ms:
            kept.lease.used = True
            return kept.data
        return "miss"

    def state(self, key: str = "a") -> Copy:
        return self.table.state(key)

    def write(
        self, key: str = "a", value: bytes | int = b"2", **how: Any
    ) -> tuple[WriteRequest, Any]:
        """Start a write and return the call and the request sent."""
        ask = WriteRequest(self.table, PutCached(0, "c", key, value, **how))
        self.part.submit(ask)
        return ask, self.of(PutCached)

    def written(
        self, op: Any, as_of: int, version: int | None = None, *, done: bool = True
    ) -> None:
        self.answer(op, Written(done, version or as_of << 8, as_of))

    # --- ownership ------------------------------------------------------------------------

    def edit(self, edit: Edit, key: str = "a", *, blind: bool = True) -> EditRequest:
        """Apply `edit` as a caller would: locally if possible, otherwise through a request."""
        ask = EditRequest(self.table, key, edit, blind=blind)
        edited = self.table.edit(key, edit)
        if edited is not None:
            ask.resolve(edited.answer)
        else:
            self.part.submit(ask)
        return ask

    def incr(self, key: str = "a", by: int = 1) -> EditRequest:
        return self.edit(_add(by, 0, 0), key)

    def put(self, value: bytes | int, key: str = "a", ttl_ms: int = 0) -> EditRequest:
        return self.edit(_put(value, ttl_ms, ANY), key)

    def owned(self, key: str = "a", as_of: int = 50) -> None:
        """Take ownership of `key` and set it to 1 without writing it back."""
        ask = self.incr(key)
        (op,) = self.take_sent()
        if type(op) is not OwnCached:
            self.renewed(self.join(op))
            (op,) = self.take_sent()
        assert type(op) is OwnCached and op.epoch == self.epoch
        self.answer(op, Written(True, 0, as_of))
        assert ask.value == 1 and self.state(key) is Copy.MODIFIED


def found(ask: ReadRequest, key: str = "a") -> Any:
    """Return the value that a completed read found for `key`."""
    told: CachedData = ask.found[key]
    return told.data
