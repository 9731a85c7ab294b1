"""Key ownership, which lets a session write a key locally until another session needs it.

A session acquires a key with `OwnCached`. It then modifies the key in memory and periodically
writes the changes back. When the leader recalls the key, or the key is evicted, the session hands
it back with `ReturnCached`, which includes any unsent changes.

A write to a key that the session does not own waits for ownership and is applied the moment it is
granted. Otherwise the leader could recall the key first, and two processes could livelock by taking
the key from each other without ever writing it. For the same reason, the key is not read first
unless the write needs its value.

Non-volatile caches use the same mechanism to store computed values, but hand the key back
immediately; see `deposit`.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple

from broker.client.cache.copies import (
    NEVER,
    UNKNOWN_EXPIRY,
    UNREAD,
    CachedData,
    CacheRequest,
    Claim,
    CopyTable,
    EditRequest,
    PendingKeyOperations,
    ReadRequest,
    StoreComputedRequest,
)
from broker.client.cache.leases import DirectoryLeases
from broker.client.cache.local_copy import DirectoryLease, LocalCopy
from broker.client.cache.reads_writes import CacheReads
from broker.client.session.sender import Sender
from broker.errors import (
    PreconditionFailed,
    RaftMQError,
    ResourceExhausted,
)
from broker.protocol import OwnCached, ReturnCached
from broker.wire.cache import Copy, CopyAction, CopyEvent, OwnedChange, Written


class _LocalChange(NamedTuple):
    """A local change in the form in which `ReturnCached` sends it to the leader."""

    change: OwnedChange
    data: bytes | int = 0
    ttl_ms: int = 0
    version: int = 0


_UNCHANGED: Final = _LocalChange(OwnedChange.NONE)
_TTLS: Final = {NEVER: 0, UNKNOWN_EXPIRY: -1}


class Ownership:
    """Manages the cache keys that a session owns and may therefore modify locally."""

    def __init__(
        self,
        sender: Sender,
        leases: DirectoryLeases,
        reads: CacheReads,
        tables: Callable[[], Iterable[CopyTable]],
    ) -> None:
        self._sender, self._leases, self._reads, self._tables = sender, leases, reads, tables

    # --- acquiring ownership --------------------------------------------------------------

    def change(self, ask: EditRequest) -> None:
        """Apply a local write, first acquiring ownership of the key if necessary."""
        edited = ask.table.edit(ask.key, ask.edit)
        if edited is not None:
            ask.resolve(edited.answer)
        else:
            self._request_ownership(ask, ask.key, partial(self.change, ask))

    def deposit(self, ask: StoreComputedRequest) -> None:
        """Store a computed value unless the key was modified during the computation.

        Ownership makes this check atomic: the owner has received all earlier invalidations, and no
        other session can write the key until the owner returns it with the value.
        """
        if ask.watch.broken:
            ask.resolve(False)
        else:
            self._request_ownership(ask, ask.watch.key, partial(self.deposit, ask))

    def _request_ownership(self, ask: CacheRequest, key: str, again: Callable[[], None]) -> None:
        """Request ownership of a key, and call `again` when the request `ask` can be retried."""
        table = ask.table
        lease = table.lease_of(key)
        lease.used = True
        if not lease.is_live(self._sender.lease_clock()):
            self._leases.when_live(lease, ask, again)
            return
        work = table.pending_for(key)
        work.waiting.append((ask, again))
        if work.returns:
            return  # a `ReturnCached` resent after a new grant would undo later writes
        before = table.get_entry(key)
        if table.step(key, CopyEvent.CLAIM) is CopyAction.OWN:
            self._claim(table, work, before)

    def _claim(
        self, table: CopyTable, work: PendingKeyOperations, before: CachedData | None
    ) -> None:
        claim = work.claim = Claim(work.lease.epoch, before)
        self._sender.send(
            lambda seq: OwnCached(seq, table.name, work.key, claim.epoch),
            lambda value: self._on_ownership_granted(table, work, claim, Written(*value)),
            lambda error: self._on_claim_rejected(table, work, claim, error),
        )

    def _on_ownership_granted(
        self, table: CopyTable, work: PendingKeyOperations, claim: Claim, written: Written
    ) -> None:
        work.lease.written = max(work.lease.written, written.as_of)
        if work.claim is not claim:
            return  # the key was recalled in the meantime
        before, number = claim.before, written.number
        if not self._is_grant_valid(work, claim, written):
            self._abandon_claim(table, work)
            table.settle(work)
        elif not table.options.volatile:
            self._deposit(table, work, written)
        elif not written.version:
            self._own(table, work, written, CachedData(None, 0, NEVER))
        elif before is not None and before.version == written.version:
            self._own(table, work, written, before)
        elif number is not None:
            self._own(table, work, written, CachedData(number, written.version, UNKNOWN_EXPIRY))
        elif any(ask.blind and not ask.done for ask in _waiting_edits(work)):
            self._own(table, work, written, CachedData(UNREAD, written.version, UNKNOWN_EXPIRY))
        else:
            look = ReadRequest(table, (work.key,))
            look.waiters.append(
                _CallbackWaiter(partial(self._on_value_read, table, work, claim, written, look))
            )
            self._reads.read(look, look.keys)

    @staticmethod
    def _is_grant_valid(work: PendingKeyOperations, claim: Claim, written: Written) -> bool:
        """Return whether the session still owns a key that it was granted.

        Ownership ends if the lease is revoked or the key is deleted after the grant.
        """
        return claim.epoch == work.lease.epoch and written.as_of > work.floor

    def _on_value_read(
        self,
        table: CopyTable,
        work: PendingKeyOperations,
        claim: Claim,
        written: Written,
        look: ReadRequest,
    ) -> None:
        """Finish taking ownership of a key once its value has been read."""
        if work.claim is not claim:
            return
        if look.error is not None:
            self._on_claim_rejected(table, work, claim, look.error)
        elif self._is_grant_valid(work, claim, written):
            self._own(table, work, written, look.found[work.key])
        else:
            self._abandon_claim(table, work)
            table.settle(work)

    def _own(
        self, table: CopyTable, work: PendingKeyOperations, written: Written, found: CachedData
    ) -> None:
        work.claim = None
        kept = LocalCopy(work.key, work.lease, *found, owned_at=written.as_of)
        if not table.own(kept, [ask for ask in _waiting_edits(work) if not ask.done]):
            self.return_key(table, work.key, CopyEvent.RECALL)  # no edit was applied, so retry
        table.settle(work)

    def _deposit(self, table: CopyTable, work: PendingKeyOperations, written: Written) -> None:
        """Hand a newly acquired key back to the leader, along with the computed value to store."""
        work.claim = None
        made, depositor = _UNCHANGED, None
        for ask in [
            ask for ask, _ in work.waiting if isinstance(ask, StoreComputedRequest) and not ask.done
        ]:
            if written.version or ask.watch.broken:
                ask.resolve(False)
            # with an expired lease, the session could have missed another client's write
            elif work.lease.is_live(self._sender.lease_clock()):
                made, depositor = _LocalChange(OwnedChange.VALUE, ask.data, ask.ttl_ms), ask
        table.step(work.key, CopyEvent.RECALL)
        self._return(table, work, made, depositor=depositor)

    def _on_claim_rejected(
        self, table: CopyTable, work: PendingKeyOperations, claim: Claim, error: RaftMQError
    ) -> None:
        if work.claim is not claim:
            return
        self._abandon_claim(table, work)
        if isinstance(error, PreconditionFailed):
            self._leases.suspend(work.lease)  # the session was fenced and must rejoin
        elif not (isinstance(error, ResourceExhausted) and self._return_some_keys(work.lease)):
            waiting, work.waiting = work.waiting, []
            for ask, _ in waiting:
                ask.fail(error)
        table.settle(work)

    def _return_some_keys(self, lease: DirectoryLease) -> bool:
        """Give up some keys because the leader's limit on owned keys has been reached.

        Each cache gives up one eighth of the keys that it owns under `lease`, least recently used
        first. Return False if no keys were owned.
        """
        is_room = False
        for table in self._tables():
            owned = [key for key in table.keys_under_lease(lease) if key in table.owned]
            for key in owned[: -(-len(owned) // 8)]:
                self.return_key(table, key, CopyEvent.EVICT)
                is_room = True
        return is_room

    @staticmethod
    def _abandon_claim(table: CopyTable, work: PendingKeyOperations) -> None:
        work.claim = None
        table.step(work.key, CopyEvent.PASSED)

    # --- uncached reads -------------------------------------------------------------------

    def read_uncached(self, ask: ReadRequest, keys: Iterable[str]) -> None:
        """Read keys from their leaders, after writing back this session's own changes."""
        table, known = ask.table, []
        for key in keys:
            if key in table.owned:
                self.return_key(table, key, CopyEvent.EVICT)
            if table.state(key) is Copy.RETURNING:
                again = partial(self.read_uncached, ask, (key,))
                table.pending_for(key).waiting.append((ask, again))
            else:
                known.append(key)
        self._reads.read_uncached(ask, known)

    # --- returning keys -------------------------------------------------------------------

    def recall(self, table: CopyTable, key: str, as_of: int) -> None:
        """Hand back a key that the leader recalled at log index `as_of`, if not already done."""
        work = table.pending.get(key)
        if work is None or as_of >= work.returned:
            self.return_key(table, key, CopyEvent.RECALL)

    def return_key(self, table: CopyTable, key: str, event: CopyEvent) -> None:
        """Hand an owned key back to the leader, along with any local changes.

        `event` is the reason, such as `EVICT`.
        """
        work = table.pending_for(key)
        if key in table.owned:
            table.break_watch(key)  # the leader may stop sending invalidations for this key
        with table.lock:  # no local write can happen after this block
            changed = table.changed.get(key)
            made = _UNCHANGED if changed is None else self._change_of(changed)
            is_sent = work.returns and key not in table.owned
            act = table.step(key, event)
        if act is CopyAction.GIVE_BACK and not is_sent:
            work.claim = None
            self._return(table, work, made)
        table.settle(work)

    def write_back(self, table: CopyTable) -> None:
        """Write back all local changes while keeping ownership of the keys."""
        table.save_ms = None
        with table.lock:
            changed = [(kept, self._change_of(kept)) for kept in table.changed.values()]
        for kept, made in changed:
            work = table.pending_for(kept.key)
            if not work.returns:
                self._return(table, work, made, kept)
        if table.changed:
            table.save_ms = self._sender.lease_clock() + table.options.write_back_ms

    def fence(self, table: CopyTable, lease: DirectoryLease, as_of: int) -> None:
        """Drop the keys owned on a shard whose leader revoked the lease at log index `as_of`."""
        for key in [key for key, kept in list(table.owned.items()) if kept.lease is lease]:
            if table.step(key, CopyEvent.FENCED) is CopyAction.LOSE:
                table.counts.lost += 1
        for key, work in table.pending.items():
            if work.lease is not lease:
                continue
            work.floor = max(work.floor, as_of)  # the leader does not notify a former owner
            if table.state(key) is Copy.RETURNING:
                table.step(key, CopyEvent.FENCED)  # the response shows whether a write was lost

    def _return(
        self,
        table: CopyTable,
        work: PendingKeyOperations,
        made: _LocalChange,
        kept: LocalCopy | None = None,
        depositor: StoreComputedRequest | None = None,
    ) -> None:
        """Send a `ReturnCached` operation that carries the local change `made`.

        If `kept` is given, this is a write-back: the session keeps that copy and still owns the
        key. `depositor`, if given, is the request to store a computed value, and is completed with
        the outcome.
        """
        key, epoch, keep = work.key, work.lease.epoch, kept is not None
        changed = made.change != OwnedChange.NONE
        work.returns += 1

        def returned(value: Any) -> None:
            done, _, as_of, *_ = Written(*value)
            work.returned = max(work.returned, as_of)
            work.lease.written = max(work.lease.written, as_of)
            if kept is not None:
                self._on_written_back(table, kept, made.version, done=done)
            elif depositor is not None:
                depositor.resolve(done)
            elif changed and not done:
                table.counts.lost += 1
            self._finish_return(table, work)

        def refused(error: RaftMQError) -> None:
            if kept is not None:
                self._on_written_back(table, kept, made.version, done=False)
            elif depositor is not None:
                depositor.fail(error)
            else:
                table.counts.lost += changed
            if changed:
                # give up ownership anyway, without the change
                self._return(table, work, _UNCHANGED)
            self._finish_return(table, work)

        self._sender.send(
            lambda seq: ReturnCached(
                seq, table.name, key, epoch, made.change, made.data, made.ttl_ms, keep
            ),
            returned,
            refused,
        )

    def _change_of(self, kept: LocalCopy) -> _LocalChange:
        left_ms = kept.ends_ms - self._sender.lease_clock()
        if kept.data is None or left_ms <= 0:
            return _LocalChange(OwnedChange.DELETED, version=kept.version)
        ttl_ms = _TTLS.get(kept.ends_ms, left_ms)
        return _LocalChange(OwnedChange.VALUE, kept.data, ttl_ms, kept.version)

    @staticmethod
    def _on_written_back(table: CopyTable, kept: LocalCopy, version: int, *, done: bool) -> None:
        with table.lock:
            if table.owned.get(kept.key) is not kept:
                return  # the key has since been handed back with its latest changes
            if not done:
                table.step(kept.key, CopyEvent.FENCED)
                table.counts.lost += 1
            elif kept.version == version:
                table.step(kept.key, CopyEvent.SAVED)

    @staticmethod
    def _finish_return(table: CopyTable, work: PendingKeyOperations) -> None:
        work.returns -= 1
        if not work.returns and table.state(work.key) is Copy.RETURNING:
            table.step(work.key, CopyEvent.RETURNED)
        table.settle(work)


def _waiting_edits(work: PendingKeyOperations) -> list[EditRequest]:
    return [ask for ask, _ in work.waiting if isinstance(ask, EditRequest)]


class _CallbackWaiter:
    """Adapter that runs a callback on the I/O thread when a `Call` completes."""

    __slots__ = ("set",)

    def __init__(self, then: Callable[[], None]) -> None:
        self.set = then
