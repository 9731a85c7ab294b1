"""The caches of a session: their copies, and the operations for them.

    callers:  Look, Write, Flush, Edition --> CacheReads, CacheWrites, Ownership --> operations
              (threads read valid copies from the `CopyTable` themselves)
    leaders:  `Invalidated`, answers      --> the same, and `DirectoryLeases`

The table `broker.wire.cache.STEPS` has the states of a copy. The session's thread calls these
methods, unless they say otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final

from broker.client.cache.copies import (
    CacheAsk,
    CacheSettings,
    CopyTable,
    Deposit,
    Edition,
    Flush,
    Look,
    WriteCall,
)
from broker.client.cache.leases import DirectoryLeases
from broker.client.cache.local_copy import DirectoryLease
from broker.client.cache.ownership import Ownership
from broker.client.cache.reads_writes import CacheReads, CacheWrites
from broker.client.session.core import Part, Takers
from broker.client.session.sender import Sender
from broker.errors import (
    ClientClosed,
    DeadlineExceeded,
    NotImplementedByBroker,
    RaftMQError,
)
from broker.protocol import Invalidated, TellCopies, Welcome
from broker.system.native_threads import reentrant_lock
from broker.wire.cache import CopyEvent, Renewed, gone, stepped
from broker.wire.placement import cache_shard


class CacheCoherence(Part):
    """The part of a session that keeps its copies of cached keys coherent."""

    def __init__(self, sender: Sender, vhost: str) -> None:
        self.shards = 0  #: of the cluster
        self.error: RaftMQError | None = None  #: the session is over
        self.tables: dict[str, CopyTable] = {}
        self.now_ms = sender.lease_clock
        self._vhost = vhost
        self.leases = DirectoryLeases(sender, self)
        self._reads = CacheReads(sender, self.leases)
        self._writes = CacheWrites(sender)
        self._rights = Ownership(sender, self.leases, self._reads, self._tables)
        self._asks: dict[CacheAsk, None] = {}

    # --- for callers, from any thread -----------------------------------------------------

    def table(
        self, options: CacheSettings, lock: AbstractContextManager[Any], wake: Callable[[], None]
    ) -> CopyTable:
        """The table of copies for a cache; created by the first call for its name.

        lock, wake: see `CopyTable`.
        """
        if not self.shards:
            raise NotImplementedByBroker("this cluster has no caches: its nodes are too old")
        table = CopyTable(options, partial(self._lease, options), self.now_ms, lock, wake)
        return self.tables.setdefault(options.name, table)

    def _tables(self) -> list[CopyTable]:
        """All tables, as a list: another thread may add a table at any time."""
        return list(self.tables.values())

    def _lease(self, options: CacheSettings, key: str) -> DirectoryLease:
        shard = cache_shard(self._vhost, options.name, key, self.shards)
        return self.leases.lease(shard, options.lease_ms)

    # --- for callers, through the session's thread ----------------------------------------

    def ask(self, ask: CacheAsk) -> None:
        """Carry out a caller's request. In the end it is answered or fails."""
        if self.error is not None:
            ask.fail(self.error)
        if ask.done:
            return
        ask.asks = self._asks
        self._asks[ask] = None
        match ask:
            case Look(newest=True):
                self._rights.look_newest(ask, ask.keys)
            case Look():
                self._reads.look(ask, ask.keys)
            case WriteCall():
                self._writes.write(ask)
            case Flush():
                self._writes.flush(ask)
            case Edition():
                self._rights.change(ask)
            case Deposit():
                self._rights.deposit(ask)
            case _:
                raise AssertionError(ask)

    def drop(self, ask: CacheAsk) -> None:
        """The caller no longer waits. An operation that was sent may still be done."""
        ask.fail(DeadlineExceeded("the caller stopped waiting for this answer"))

    def calls(self) -> list[CacheAsk]:
        """All requests that are not answered."""
        return list(self._asks)

    # --- ends -----------------------------------------------------------------------------

    def close(self) -> None:
        """Give back all owned keys, and tell the leaders that no copies are left.

        Operations that were sent before still get their answers.
        """
        if self.error is not None:
            return
        self.error = ClientClosed("the client is closed")
        for table in self._tables():
            for key in list(table.owned):
                self._rights.give_back(table, key, CopyEvent.EVICT)
        self.leases.close()

    def fail(self, error: RaftMQError) -> None:
        """The session is over, and with it all leases."""
        self._end(error)
        for table in self._tables():
            with table.lock:
                table.counts.lost += len(table.changed)
                table.clear()
        for ask in self.calls():
            ask.fail(error)

    def forked(self, error: RaftMQError) -> None:
        """This process is a forked child: the copies belong to the parent, which alone hears of
        changes."""
        self._end(error)
        for table in self._tables():
            table.clear(reentrant_lock())

    def _end(self, error: RaftMQError) -> None:
        self.error = self.error or error
        self.leases.end()

    # --- turns ----------------------------------------------------------------------------

    def takers(self) -> Takers:
        return {Invalidated: self.invalidated}

    def welcomed(self, welcome: Welcome) -> None:
        self.shards = welcome.shards

    def due_ms(self, in_service: bool) -> int | None:
        """When `finish_turn` has something to do, even if no message comes."""
        dues = [table.save_ms for table in self._tables() if table.save_ms is not None]
        if in_service and (renewal := self.leases.due_ms()) is not None:
            dues.append(renewal)
        return min(dues, default=None)

    def finish_turn(self, in_service: bool) -> None:
        """Renew leases, write changes back, and evict copies if there are too many."""
        if self.error is not None or not self.tables:
            return
        if in_service:
            self.leases.beat()
        for table in self._tables():
            if table.save_ms is not None and self.now_ms() >= table.save_ms:
                self._rights.save(table)
            while (kept := table.surplus()) is not None:
                self._drop(table, kept.key)

    def _drop(self, table: CopyTable, key: str) -> None:
        if key in table.owned:
            self._rights.give_back(table, key, CopyEvent.EVICT)
        else:
            table.step(key, CopyEvent.EVICT)

    def resumed(self, *, moved: bool = False) -> None:
        """The session has a new link: invalidations may have been lost with the old one."""
        if self.error is None:
            self.leases.resumed()

    def resynced(self, shard: int, term: int) -> None:
        """The same for one shard, which may have a new leader."""
        if self.error is None:
            self.leases.resynced(shard, term)

    def invalidated(self, answer: Invalidated) -> None:
        """A leader says that copies are no longer valid."""
        if self.error is None:
            self.leases.invalidated(answer)

    # --- events of leases -----------------------------------------------------------------

    def carry_out(self, lease: DirectoryLease, told: Invalidated | Renewed) -> None:
        """See `LeasedCopies`."""
        as_of = told.as_of
        if told.everything:
            self._void_all(lease, as_of)
        for cache, key in told.keys:
            if (table := self.tables.get(cache)) is not None:
                self._void(table, key, as_of)
        for cache, prefix in told.prefixes:
            if (table := self.tables.get(cache)) is not None:
                under_way = [key for key in table.under_way if key.startswith(prefix)]
                for key in dict.fromkeys(table.keys_with(prefix) + under_way):
                    if table.lease_of(key) is lease:
                        self._void(table, key, as_of)
                table.break_watches(lease, prefix)
        for cache, key in told.recalled:
            table = self.tables.get(cache)
            if table is not None and not self._is_newer(table, key, as_of):
                self._rights.recall(table, key, as_of)

    def _void(self, table: CopyTable, key: str, as_of: int) -> None:
        work = table.under_way.get(key)
        if work is not None:
            work.floor = max(work.floor, as_of)
            if work.claim is not None:
                work.claim.before = None
        if key not in table.owned:
            table.step(key, CopyEvent.INVALIDATE)
        elif not self._is_newer(table, key, as_of):
            # Somebody seems to delete the key. But perhaps this message repeats an old one, or the
            # key will not be deleted, because the caller has gone. So write the changes back.
            self._rights.give_back(table, key, CopyEvent.INVALIDATE)
        table.break_watch(key)

    @staticmethod
    def _is_newer(table: CopyTable, key: str, as_of: int) -> bool:
        """Whether the session became the owner after this log entry: then the message is about an
        earlier copy."""
        kept = table.owned.get(key)
        return kept is not None and kept.owned_at > as_of

    def _void_all(self, lease: DirectoryLease, as_of: int) -> None:
        """Drop all copies of a shard, and give back the owned keys.

        The answer shows whether they still belonged to this session.
        """
        for table in self._tables():
            under_way = [key for key, work in table.under_way.items() if work.lease is lease]
            for key in dict.fromkeys(table.keys_at(lease) + under_way):
                self._void(table, key, as_of)
            table.break_watches(lease)

    def leave_term(self, lease: DirectoryLease) -> None:
        """See `LeasedCopies`."""
        for table in self._tables():
            for key in table.keys_at(lease):
                table.step(key, CopyEvent.TERM)
            table.break_watches(lease)

    def lose_rights(self, lease: DirectoryLease, as_of: int) -> None:
        """See `LeasedCopies`."""
        for table in self._tables():
            self._rights.fence(table, lease, as_of)
            table.break_watches(lease)


TELL_MS: Final = 5_000
"""Time between two reports; there is none if nothing has changed."""


class CopyReports(Part):
    """Reports to the cluster how a session's copies were used. Operators see the sums."""

    def __init__(self, sender: Sender, cache: CacheCoherence) -> None:
        self._sender, self._cache = sender, cache
        self._told: Counter[str] = Counter()
        self._next_ms = cache.now_ms() + TELL_MS

    def finish_turn(self, in_service: bool) -> None:
        """Report every 5 seconds, if anything has changed."""
        if in_service and self._cache.tables and (now := self._cache.now_ms()) >= self._next_ms:
            self._next_ms = now + TELL_MS
            self.tell()

    def close(self) -> None:
        self.tell()

    def tell(self) -> None:
        """Report what has changed since the last report."""
        counts = self._counts()
        news = dict(counts - self._told)
        if news:
            self._told = counts
            # Only operators read it, so an error, for example from an older node, does not matter.
            self._sender.send(lambda seq: TellCopies(seq, news))

    def _counts(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for table in list(self._cache.tables.values()):
            counts = table.counts
            with table.lock:
                total.update(hits=counts.hits, misses=counts.misses, lost=counts.lost)
                total.update({gone(event): count for event, count in counts.gone.items()})
                total.update({stepped(*pair): count for pair, count in counts.steps.items()})
        return total
