"""The on-disk store: all of a node's groups in one LMDB environment, with group commit.

    (main)       "turn"                                         transaction ID; see meta.py
    meta         "format", "identity", "disk", "x/" + name      node metadata
    state        group                                          see group_state.py
    log          group | edition | index                        entries, including retained ones
    messages     group | incarnation | message id               bodies moved out of the log
    checkpoint   group | checkpoint index | number              state machine checkpoints

`write` persists a batch of `GroupWrite` objects atomically, as one journal append or one LMDB
transaction. Messages that depend on the batch may be sent only after it returns.

A small, append-only batch goes to the journal (journal.py) and is merged into LMDB later, together
with many others. Any other batch goes directly to LMDB, in a transaction that first merges the
journal, so LMDB receives all data in write order.

LMDB runs with its default durability: a commit returns once the data and then the meta page are on
disk. The first failed write or commit disables the store, because the contents of the disk are
unknown after a failed fsync. A corrupt record is always reported and never skipped. See
docs/internals/storage.md for an overview.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType

import lmdb
import msgspec

from raftlog.entry_cache import EntryCache
from raftlog.group_state import GroupState, Identity, dropped_state, new_state
from raftlog.messages import Entry, Membership
from raftlog.record import DIRECTORY_FORMAT, GROUP_MAX, JOURNAL_SINCE
from raftlog.store.capacity import FileUsage, FreeSpace, file_usage, measure_free_space
from raftlog.store.copy_on_write import CopyOnWriteDetector
from raftlog.store.disk_sync import sync_directory
from raftlog.store.environment import (
    DATA_FILE,
    LOCK_FILE,
    check_file_meta_pages,
    clear_failed_commit,
    commit,
    free_map_bytes,
    open_environment,
    read_transaction,
    record_failed_commit,
    translating_errors,
    write_failure,
)
from raftlog.store.garbage import DELETE_BATCH_SIZE, collect, has_garbage
from raftlog.store.group import LmdbGroup, WritePlan
from raftlog.store.journal import (
    JOURNAL_BYTES,
    MERGE_GROWTH_FACTOR,
    Journal,
    make_journal,
    open_journal,
    put_all,
    read_journal,
)
from raftlog.store.journal_record import Put, round_up_to_pages
from raftlog.store.opening import check_owner, create_and_lock, load_group
from raftlog.store.pending_write import PendingWrite
from raftlog.store.permissions import restrict_permissions
from raftlog.store.records import (
    DISK_KEY,
    FORMAT_KEY,
    IDENTITY_KEY,
    VALUE_PREFIX,
    Records,
    Txn,
    node_record_location,
)
from raftlog.store.verify import count_and_verify
from raftlog.store_errors import (
    CorruptRecord,
    StoreFailed,
)
from raftlog.write import GroupWrite

__all__ = ["Identity", "LmdbStore"]

DISK_ID_BYTES = 16

SPARE_BYTES = 1 << 20
"""Space in LMDB's memory map that is reserved for its internal B-trees.

If less is available, batches bypass the journal and are acknowledged only once they are in LMDB.
"""

_encode = msgspec.msgpack.encode


class LmdbStore:
    """The on-disk `GroupStore` of a node.

    Not thread-safe, except as described in `PendingWrite`.
    """

    __slots__ = (
        "_before",
        "_disk_id",
        "_dropped",
        "_env",
        "_failure",
        "_file_usage",
        "_format",
        "_garbage",
        "_is_writing",
        "_journal",
        "_journal_fits",
        "_later",
        "_lock",
        "copy_on_write",
        "journaled",
        "low_space_bytes",
        "page_bytes",
        "path",
        "reads",
        "records",
        "storages",
        "tail",
        "write_count",
    )

    def __init__(self, path: Path, env: lmdb.Environment, lock: int, cache_bytes: int) -> None:
        """Initialize the store. Use `LmdbStore.open` instead of calling this directly."""
        self.path = path
        self.page_bytes: int = env.stat()["psize"]
        self.copy_on_write = CopyOnWriteDetector(path / DATA_FILE)
        self.records = Records(path)
        self.storages: dict[int, LmdbGroup] = {}
        # Reads get a separate quarter of the cache so that they cannot evict recent writes.
        self.tail = EntryCache(cache_bytes - cache_bytes // 4)
        self.reads = EntryCache(cache_bytes // 4)
        self._env = env
        self._lock: int | None = lock
        self._format = 0  # directory format version; 0 for a new directory
        self._disk_id: bytes | None = None
        self._dropped: dict[int, GroupState] = {}
        self._garbage: dict[int, GroupState] = {}  # groups to collect, in round-robin order
        self._failure: StoreFailed | None = None
        self._journal: Journal | None = None  # None only while the store is being opened
        self._is_writing = False  # a `PendingWrite` is in progress
        self._before: Txn | None = None  # read view of LMDB from before the pending commit
        self._file_usage: FileUsage | None = None  # cached until the next commit
        self._journal_fits = False  # whether LMDB has space to merge a full journal
        self._later: dict[str, bytes] = {}  # values for the next LMDB transaction
        self.write_count = 0  #: see `GroupStore.write_count`
        self.journaled = 0  #: number of batches written to the journal
        self.low_space_bytes = 0
        """Free space below which a write that may delete records is followed by an empty commit.

        LMDB reuses a freed page only after one more transaction, and grows the file until then.
        """

    @classmethod
    def open(
        cls,
        path: Path | str,
        identity: Identity,
        groups: Mapping[int, Iterable[int]],
        map_bytes: int,
        cache_bytes: int,
        journal_bytes: int = JOURNAL_BYTES,
        *,
        disk_id: bytes = b"",
        values: Mapping[str, bytes] | None = None,
    ) -> LmdbStore:
        """Open or create a data directory, and add any groups that it does not contain.

        Args:
            path: The data directory.
            identity: The cluster and node that must own the directory.
            groups: Initial voters of each group. Ignored for groups that the directory
                already has, including dropped ones.
            map_bytes: Maximum size of the store.
            cache_bytes: Memory for caching recent entries.
            journal_bytes: Size of the journal file. With 0, all writes go directly to LMDB.
            disk_id: The ID of a new directory. By default it is random.
            values: Values for `read_meta` that a new directory must never be without.

        Raises:
            StoreFailed: A disk operation failed.
            StoreError: `StoreUnusable`, `StoreLocked`, `StoreOfOtherCluster`,
                `StoreOfOtherNode`, `StoreTooNew` or `StoreCorrupt`, all of which are raised
                before anything is changed.
        """
        path = Path(path)
        absent = [place for place in (path, *path.parents) if not place.exists()]
        lock = create_and_lock(path)
        env: lmdb.Environment | None = None
        store: LmdbStore | None = None
        try:
            put_back = check_file_meta_pages(path / DATA_FILE)
            env = open_environment(path, map_bytes)
            store = cls(path, env, lock, cache_bytes)
            store._read_all(identity)
            if not store._format:
                # LMDB fsyncs its file, but not the directory entries that lead to it.
                for place in (path, *(place.parent for place in absent)):
                    sync_directory(place)
            disk_id = store._disk_id or disk_id or os.urandom(DISK_ID_BYTES)
            store._ensure_journal(disk_id, journal_bytes)
            store._create_missing(identity, groups, disk_id, values or {})
            if put_back:
                store._commit(lambda txn: None)
            clear_failed_commit(path)
            restrict_permissions(path)
        except BaseException:
            if store is not None and store._journal is not None:
                store._journal.close()
            if env is not None:
                env.close()
            os.close(lock)
            raise
        return store

    def is_at_path(self) -> bool:
        """Return whether `path` still leads to the directory that was locked before opening."""
        assert self._lock is not None
        try:
            return os.path.samestat(os.fstat(self._lock), (self.path / LOCK_FILE).stat())
        except OSError:
            return False

    def close(self) -> None:
        """Close the store and release its lock. Calling this again has no effect.

        No `PendingWrite.sync` call may be in progress.
        """
        if self._lock is not None:
            if self.is_writable:
                with suppress(StoreFailed):  # the data is already durable in the journal
                    self.merge_journal()
                    if self._later:
                        self._commit(lambda txn: None)
            self.journal.close()
            self._env.close()
            os.close(self._lock)
            self._lock = None

    def __enter__(self) -> LmdbStore:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    # --- reading -------------------------------------------------------------------------

    @property
    def disk_id(self) -> bytes:
        """16 random bytes generated when the directory was created."""
        assert self._disk_id is not None
        return self._disk_id

    @property
    def is_writable(self) -> bool:
        """Whether no write has failed and none is in progress."""
        return self._failure is None and not self._is_writing

    @property
    def groups(self) -> list[int]:
        """The sorted IDs of the groups in this store."""
        return sorted(self.storages)

    def group(self, group: int) -> LmdbGroup:
        """Return a group's `GroupStorage`, or raise `KeyError` if there is no such group."""
        return self.storages[group]

    def entry(self, group: int, index: int) -> Entry:
        """Return a group's entry, or raise `Compacted`, `Unavailable` or `CorruptRecord`."""
        return self.storages[group].entry(index)

    def read_meta(self, name: str) -> bytes | None:
        """Return a value stored by `write_meta`, or None. May raise `CorruptRecord`."""
        with self.begin_lmdb_read() as txn:
            return self.records.meta_value(txn, VALUE_PREFIX + name.encode())

    def verify(self, group: int) -> int:
        """Verify all records of a group and return their count.

        Raise `CorruptRecord` for the first corrupt record.
        """
        with self.begin() as txn:
            return count_and_verify(txn, self.records, group, self.storages[group].state)

    @contextmanager
    def begin(self) -> Iterator[Txn]:
        """Merge the journal and open a read transaction that sees all data.

        May raise `StoreCorrupt` or `StoreFailed`.
        """
        self.merge_journal()
        with read_transaction(self._env, self.path) as txn:
            yield txn

    @contextmanager
    def begin_lmdb_read(self) -> Iterator[Txn]:
        """Open an LMDB read transaction that excludes unmerged journal writes."""
        if self._before is not None:
            with translating_errors(self.path):
                yield self._before
        else:
            with read_transaction(self._env, self.path) as txn:
                yield txn

    def free_space(self) -> FreeSpace:
        """Return the store's approximate remaining capacity.

        May raise `StoreCorrupt` or `StoreFailed`, or `OSError` if free disk space cannot be
        determined.
        """
        with translating_errors(self.path):
            return measure_free_space(self._env, self.records, self.path, self.copy_on_write)

    def file_usage(self) -> FileUsage:
        """Return LMDB file usage statistics. May raise `StoreCorrupt` or `StoreFailed`."""
        if self._file_usage is None:
            with translating_errors(self.path):
                self._file_usage = file_usage(self._env, self.records)
        return self._file_usage

    def free_space_bytes(self) -> int:
        """Return the remaining capacity in bytes, limited by disk space and the maximum size."""
        return min(self.free_space())

    # --- writing -------------------------------------------------------------------------

    def write(self, batch: Sequence[GroupWrite]) -> None:
        """Persist a batch atomically. It may contain at most one write per group.

        Raise `StoreFailed` if the write fails. The store then rejects all further writes, and the
        node must stop.
        """
        self._raise_if_failed()
        if not batch:
            return
        plans = self._plan(batch)
        if puts := self._journal_puts(plans):  # the hot path avoids creating a `PendingWrite`
            turn = self.journal.encode_next(puts)
            self._sync_journal(turn)
            self._on_journaled(turn, puts, plans)
        else:
            self._start_plans(plans).run()

    def start(self, batch: Sequence[GroupWrite]) -> PendingWrite:
        """Validate and encode a non-empty batch, and return a `PendingWrite` that persists it."""
        self._raise_if_failed()
        plans = self._plan(batch)
        puts = self._journal_puts(plans)
        if not puts:
            return self._start_plans(plans)
        turn, self._is_writing = self.journal.encode_next(puts), True
        return PendingWrite(
            lambda filled: self._sync_journal(turn),
            lambda: self._on_journaled(turn, puts, plans),
            fills=False,
        )

    def write_meta(self, name: str, value: bytes) -> None:
        """Persist a small named value for the broker. Raise `StoreFailed` on error."""
        self._raise_if_failed()
        key = VALUE_PREFIX + name.encode()
        self._commit(lambda txn: self.records.put_meta(txn, key, value))

    def write_meta_later(self, name: str, value: bytes) -> None:
        """Persist a named value with the next LMDB transaction, or when the store is closed."""
        self._later[name] = value

    def add_group(self, group: int, membership: Membership) -> LmdbGroup:
        """Add an empty group. See `GroupStore.add_group`."""
        self._raise_if_failed()
        assert 0 <= group <= GROUP_MAX
        assert group not in self.storages, group
        old = self._dropped.get(group)
        if old is None:
            state = new_state(membership)
        else:
            self._clear(group, old)
            state = msgspec.structs.replace(old, membership=membership, dropped=False)
        self._commit(lambda txn: self.records.put_state(txn, group, _encode(state)))
        self._dropped.pop(group, None)
        self.storages[group] = storage = LmdbGroup(self, group, state, ())
        return storage

    def drop_group(self, group: int) -> None:
        """Drop a group, keeping only its voting state. Later writes delete its records."""
        self._raise_if_failed()
        storage = self.storages[group]
        state = dropped_state(storage.state, storage.term(storage.last_index()))
        self._commit(lambda txn: self.records.put_state(txn, group, _encode(state)))
        del self.storages[group]
        for cache in (self.tail, self.reads):
            cache.invalidate_from(group, 0, storage.last_index())
        self._dropped[group] = self._garbage[group] = state

    def merge_journal(self) -> bool:
        """Merge the journal into LMDB. Return False if there was nothing to merge.

        Other methods merge it automatically when necessary, so this is only needed on an idle node.
        Raise `StoreFailed` on error.
        """
        return _run_if_any(self.start_journal_merge())

    def start_journal_merge(self) -> PendingWrite | None:
        """Prepare a journal merge as a `PendingWrite`, or return None if the journal is empty."""
        if not self.journal.has_unmerged:
            return None
        self._raise_if_failed()
        return self._start_commit(lambda txn: None)

    def collect_garbage(self) -> bool:
        """Delete a batch of unreferenced records. Return False if there are none.

        Regular writes also collect garbage, so this is only needed on an idle node. Raise
        `StoreFailed` on error.
        """
        return _run_if_any(self.start_collecting())

    def start_collecting(self) -> PendingWrite | None:
        """Prepare a garbage collection step as a `PendingWrite`, or return None if none is due."""
        if not self._garbage:
            return None
        self._raise_if_failed()
        return self._start_commit(self._collect, may_delete=True)

    @property
    def journal_bytes(self) -> int:
        """Bytes written to the journal since the store was opened."""
        return self.journal.written

    @property
    def journal(self) -> Journal:
        """The write-ahead journal, to which most batches are written first."""
        assert self._journal is not None
        return self._journal

    def _plan(self, batch: Sequence[GroupWrite]) -> list[WritePlan]:
        assert not self._is_writing, "another write is in progress"
        assert len({write.group for write in batch}) == len(batch), "duplicate group in batch"
        return [self.storages[write.group].plan(write) for write in batch]

    def _may_delete(self, plans: list[WritePlan]) -> bool:
        # While there are unreferenced records, each batch deletes some of them.
        return bool(self._garbage) or not all(plan.only_appends for plan in plans)

    def _journal_puts(self, plans: list[WritePlan]) -> list[Put]:
        """Return the records to journal for a batch, or [] if it must go directly to LMDB."""
        if not self._journal_fits or self._may_delete(plans):
            return []
        puts = [put for plan in plans for put in plan.puts()]
        return puts if self.journal.can_append(puts) else []

    def _sync_journal(self, turn: bytes) -> None:
        try:
            self.journal.sync(turn)
        except OSError as error:
            self._failure = write_failure(self._env, self.path, error)
            raise self._failure from error

    def _on_journaled(self, turn: bytes, puts: list[Put], plans: list[WritePlan]) -> None:
        """Update the in-memory state after a batch has been written to the journal."""
        self._is_writing = False
        self.journal.record_appended(turn, puts)
        self.journaled += 1
        for plan in plans:
            self.write_count += plan.state.writes - plan.group.state.writes
            plan.group.apply_to_memory(plan)

    def _start_plans(self, plans: list[WritePlan]) -> PendingWrite:
        return self._start_commit(
            lambda txn: self._put(txn, plans),
            lambda: self._on_committed(plans),
            may_delete=self._may_delete(plans),
        )

    def _on_committed(self, plans: list[WritePlan]) -> None:
        """Update the in-memory state after a batch has been committed to LMDB."""
        for plan in plans:
            self.write_count += plan.state.writes - plan.group.state.writes
            plan.group.apply_to_memory(plan)
            plan.group.merged_index = plan.state.last_index
            if plan.write.install is not None or plan.write.mark is not None:
                self._garbage[plan.group.number] = plan.state

    def _put(self, txn: Txn, plans: list[WritePlan]) -> None:
        for plan in plans:
            plan.group.put(txn, plan)
        if self._garbage:
            self._collect(txn)

    def _collect(self, txn: Txn) -> None:
        """Delete a batch of unreferenced records from the next group, in round-robin order."""
        group, state = next(iter(self._garbage.items()))
        del self._garbage[group]
        if collect(txn, self.records, group, state, DELETE_BATCH_SIZE) == DELETE_BATCH_SIZE:
            self._garbage[group] = state

    def _clear(self, group: int, dropped: GroupState) -> None:
        """Delete all leftover records of a dropped group before it is added again."""
        done = 0

        def portion(txn: Txn) -> None:
            nonlocal done
            done = collect(txn, self.records, group, dropped, DELETE_BATCH_SIZE)

        while True:
            self._commit(portion)
            if not done:
                break
        self._garbage.pop(group, None)

    def _commit(self, fill: Callable[[Txn], None]) -> None:
        self._start_commit(fill).run()

    def _start_commit(
        self,
        fill: Callable[[Txn], None],
        then: Callable[[], None] = lambda: None,
        *,
        may_delete: bool = False,
    ) -> PendingWrite:
        """Prepare an LMDB transaction that merges the journal and then runs `fill`."""
        assert not self._is_writing, "another write is in progress"
        journal, turn = self._journal, 0
        later, self._later = self._later, {}
        releases_pages = may_delete and self._is_low_on_space()
        with translating_errors(self.path):
            before = self._before = self._env.begin()

        def sync(filled: Callable[[], None]) -> None:
            nonlocal turn

            def put(txn: Txn) -> None:
                if journal is not None:
                    journal.put(txn, self.records)
                for name, value in later.items():
                    self.records.put_meta(txn, VALUE_PREFIX + name.encode(), value)
                fill(txn)
                filled()

            try:
                turn = commit(self._env, put)
                if releases_pages:
                    turn = commit(self._env, lambda txn: None)
            except (lmdb.Error, OSError) as error:
                self._failure = write_failure(self._env, self.path, error)
                if not isinstance(error, lmdb.MapFullError):
                    record_failed_commit(self._env, self.path)
                raise self._failure from error

        def end() -> None:
            self._is_writing, self._before, self._file_usage = False, None, None
            before.abort()
            if journal is not None:
                for group in journal.unmerged_groups:
                    self.storages[group].merged_index = self.storages[group].state.last_index
                journal.reset(turn)
                self._check_journal_fits()
            then()

        self._is_writing = True
        return PendingWrite(sync, end, fills=True)

    def _is_low_on_space(self) -> bool:
        try:
            return self.free_space_bytes() < self.low_space_bytes
        except OSError:
            return False  # files that are already open may still work

    def _check_journal_fits(self) -> None:
        """Check whether LMDB has space to merge a full journal, and set `_journal_fits`.

        Journaled batches have already been acknowledged, so merging them must not run out of space.
        """
        self._journal_fits = (
            free_map_bytes(self._env) > MERGE_GROWTH_FACTOR * self.journal.size + SPARE_BYTES
        )

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise type(self._failure)(f"an earlier write failed: {self._failure}")

    # --- opening -------------------------------------------------------------------------

    def _read_all(self, identity: Identity) -> None:
        """Verify and load the store. The only write is merging the journal into LMDB."""
        records = self.records
        records.open_existing(self._env)
        if records.meta is None:
            return  # a new directory, or the first startup was interrupted before it committed
        with self.begin_lmdb_read() as txn:
            self._format = records.format(txn)
            check_owner(self.path, records.identity(txn), identity)
            self._disk_id = records.meta_value(txn, DISK_KEY)
            if self._format > 1 and self._disk_id is None:
                raise CorruptRecord(self.path, node_record_location(DISK_KEY), "it is missing")
        puts: list[Put] = []
        if self._format >= JOURNAL_SINCE:
            base = self._env.info()["last_txnid"]
            puts = read_journal(self.path, self.disk_id, base)
            self._journal = open_journal(self.path, self.disk_id, base)
        if not puts:
            with self.begin_lmdb_read() as txn:
                self._load(txn)
            return

        def absorb(txn: Txn) -> None:
            with translating_errors(self.path):
                put_all(txn, records, puts)
                self._load(txn)

        self._commit(absorb)

    def _load(self, txn: Txn) -> None:
        """Verify and load all groups."""
        records = self.records
        for error in records.find_groups_without_state(txn):
            raise error
        for key in records.state_keys(txn):
            state = records.group_state(txn, key)
            group = int.from_bytes(key, "big")
            self.write_count += state.writes
            if state.dropped:
                self._dropped[group] = state
            else:
                sizes, tail = load_group(txn, records, group, state)
                self.storages[group] = LmdbGroup(self, group, state, sizes)
                for entry in tail:
                    self.tail.add(group, entry)
            if has_garbage(txn, records, group, state):
                self._garbage[group] = state

    def _ensure_journal(self, disk_id: bytes, size: int) -> None:
        """Ensure that a journal of `size` bytes exists. Any old one must be fully merged."""
        old = self._journal
        if old is None or old.size != round_up_to_pages(size):
            base = self._env.info()["last_txnid"]
            try:
                self._journal = make_journal(self.path, disk_id, size, base)
            except OSError as error:
                raise write_failure(self._env, self.path, error) from error
            if old is not None:
                old.close()
        self._check_journal_fits()

    def _create_missing(
        self,
        identity: Identity,
        groups: Mapping[int, Iterable[int]],
        disk_id: bytes,
        values: Mapping[str, bytes],
    ) -> None:
        """Create missing metadata and groups in one transaction, if anything is missing."""
        assert all(0 <= group <= GROUP_MAX for group in groups)
        new = {
            group: new_state(Membership(voters=tuple(sorted(voters))))
            for group, voters in groups.items()
            if group not in self.storages and group not in self._dropped
        }
        if self._format == DIRECTORY_FORMAT and not new:
            return

        def put(txn: Txn) -> None:
            records = self.records
            if self._format != DIRECTORY_FORMAT:
                records.create(self._env, txn)
                records.put_meta(txn, FORMAT_KEY, bytes([DIRECTORY_FORMAT]))
                records.put_meta(txn, DISK_KEY, disk_id)
            if not self._format:
                records.put_meta(txn, IDENTITY_KEY, _encode(identity))
                for name, value in values.items():
                    records.put_meta(txn, VALUE_PREFIX + name.encode(), value)
            for group, state in new.items():
                records.put_state(txn, group, _encode(state))

        self._commit(put)
        self._format, self._disk_id = DIRECTORY_FORMAT, disk_id
        for group, state in new.items():
            self.storages[group] = LmdbGroup(self, group, state, ())


def _run_if_any(write: PendingWrite | None) -> bool:
    if write is not None:
        write.run()
    return write is not None
