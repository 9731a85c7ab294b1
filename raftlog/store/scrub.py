"""Background scrubbing: rate-limited verification of an open store to find corruption early.

Each *pass* verifies the log, message bodies, checkpoint and state of every group, and then the
node's metadata. A pass is divided into *slices*, whose size is set by the rate limit.

A corrupt record is reported once, and no other action is taken: if the record were in use, reading
it would already have raised an error. Chain checksums between entries are verified only within a
slice.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

from raftlog.group_state import GroupState
from raftlog.record import HEAD_BYTES, group_key
from raftlog.store.records import DISK_KEY, FORMAT_KEY, IDENTITY_KEY, Records, Txn
from raftlog.store.verify import Damage
from raftlog.store_errors import CorruptRecord, RecordLocation

PAGE = 64
"""Number of record keys to fetch from LMDB at a time."""
SLICE_BYTES_MAX = 1 << 20
"""Maximum bytes that one call to `Scrubber.run` reads. At least one record is always read."""
REPORTED_MAX = 1000
"""Maximum number of corrupt records tracked to avoid reporting them again in later passes."""

_SECTIONS = ("log", "messages", "checkpoint", "state")


class ScrubbedGroup(Protocol):
    """The subset of a group's storage that the scrubber uses."""

    @property
    def state(self) -> GroupState:
        """The durable state of the group."""

    @property
    def merged_index(self) -> int:
        """Index of the last entry that has been merged into LMDB."""


class ScrubbedStore(Protocol):
    """The subset of the store that the scrubber uses."""

    @property
    def records(self) -> Records:
        """The store's LMDB databases."""

    @property
    def storages(self) -> Mapping[int, ScrubbedGroup]:
        """The storage of each group, by group ID."""

    def begin_lmdb_read(self) -> AbstractContextManager[Txn]:
        """Open an LMDB read transaction that excludes unmerged journal writes."""


class Scrubber:
    """Verifies a store in repeated passes, tracking its position in the current pass."""

    def __init__(self, store: ScrubbedStore, *, bytes_per_s: int, pass_ms: int) -> None:
        """Create a scrubber. `pass_ms` is the minimum interval between the starts of passes."""
        self.passes = 0  #: completed passes
        self.bytes = 0  #: total bytes read, including corrupt records
        self._store = store
        self._bytes_per_s, self._pass_ms = bytes_per_s, pass_ms
        self._now_ms: int | None = None
        self._begins_ms = 0
        self._allowance = 0.0  # byte budget; negative after a large record
        self._left: list[tuple[int | None, str]] = []  # sections left in this pass, as a stack
        self._low = (0, 0)  # resume position in the current section; see `_scrub_section`
        self._reported: set[RecordLocation] = set()

    def run(self, now_ms: int) -> list[Damage]:
        """Verify as many records as the rate limit allows, and return any newly found damage."""
        if self._now_ms is None:
            self._now_ms = self._begins_ms = now_ms
        allowed = self._bytes_per_s * (now_ms - self._now_ms) / 1000
        self._allowance = min(self._allowance + allowed, SLICE_BYTES_MAX)
        self._now_ms = now_ms
        if not self._left:
            if now_ms < self._begins_ms:
                return []
            self._start_pass(now_ms)
        if self._allowance <= 0:
            return []
        damages: list[Damage] = []
        with self._store.begin_lmdb_read() as txn:
            while self._left and self._allowance > 0:
                damages += self._scrub_slice(txn)
        if not self._left:
            self.passes += 1
        return damages

    def _start_pass(self, now_ms: int) -> None:
        self._begins_ms = now_ms + self._pass_ms
        groups = sorted(self._store.storages)
        sections: list[tuple[int | None, str]] = [(g, name) for g in groups for name in _SECTIONS]
        self._left = [*sections, (None, "meta")][::-1]
        self._low = (0, 0)

    def _scrub_slice(self, txn: Txn) -> list[Damage]:
        """Verify the current section until it ends or the byte budget is used up."""
        group, name = self._left[-1]
        found: list[Damage] = []
        for size, error in self._scrub_section(txn, group, name):
            self.bytes += size
            self._allowance -= size
            if error is not None and error.place not in self._reported:
                if len(self._reported) < REPORTED_MAX:
                    self._reported.add(error.place)
                found.append(Damage(error.place, error.wrong))
            if self._allowance <= 0:
                return found
        self._left.pop()
        self._low = (0, 0)
        return found

    def _scrub_section(
        self, txn: Txn, group: int | None, name: str
    ) -> Iterator[tuple[int, CorruptRecord | None]]:
        """Verify one section of the store, yielding each record's size and its error or None.

        `_low` is advanced before each yield, so that the next slice can resume from there.
        """
        records = self._store.records
        if group is None:
            for key in (FORMAT_KEY, DISK_KEY, IDENTITY_KEY):
                yield _read(partial(records.meta_value, txn, key))
            return
        storage = self._store.storages.get(group)
        if storage is None:
            return  # the group was dropped during the pass
        match name:
            case "log":
                yield from self._scrub_log(txn, group, storage)
            case "messages":
                yield from self._scrub_bodies(txn, group, storage.state)
            case "checkpoint":
                yield from self._scrub_chunks(txn, group, storage.state)
            case _:
                key = group_key(group)
                yield _read(partial(_state, records, txn, key))

    def _scrub_log(
        self, txn: Txn, group: int, storage: ScrubbedGroup
    ) -> Iterator[tuple[int, CorruptRecord | None]]:
        state, last = storage.state, storage.merged_index
        records, edition, chain = self._store.records, state.edition, None
        while indices := records.entry_indices(txn, group, edition, self._low[0], last, PAGE):
            for index in indices:
                expected = max(self._low[0], state.before_index + 1)
                self._low = (index + 1, 0)
                if index > expected:
                    yield 0, _missing(records, group, expected)
                    chain = None
                try:
                    record = records.require_entry(txn, group, edition, index)
                except CorruptRecord as error:
                    chain = None
                    yield HEAD_BYTES, error
                    continue
                follows = chain is None or index <= state.before_index + 1
                wrong = None
                if not follows and record.previous != chain:
                    place = RecordLocation("log", group, index)
                    text = f"it does not follow entry {index - 1}"
                    wrong = CorruptRecord(records.path, place, text)
                chain = record.chain
                yield HEAD_BYTES + len(record.entry.data), wrong
        expected = max(self._low[0], state.before_index + 1)
        if expected <= last:
            yield 0, _missing(records, group, expected)

    def _scrub_bodies(
        self, txn: Txn, group: int, state: GroupState
    ) -> Iterator[tuple[int, CorruptRecord | None]]:
        records, incarnation = self._store.records, state.incarnation
        while ids := records.body_ids(txn, group, incarnation, self._low[0], PAGE):
            for id in ids:
                self._low = (id + 1, 0)
                yield _read(partial(records.body, txn, group, incarnation, id))

    def _scrub_chunks(
        self, txn: Txn, group: int, state: GroupState
    ) -> Iterator[tuple[int, CorruptRecord | None]]:
        """Verify the complete checkpoint's chunks, restarting if it has been replaced."""
        records, index = self._store.records, state.checkpoint_index
        low = self._low[1] if self._low[0] == index else 0
        for number in range(low, state.checkpoint_chunks):
            self._low = (index, number + 1)
            yield _read(partial(records.chunk, txn, group, index, number))


def _missing(records: Records, group: int, index: int) -> CorruptRecord:
    return CorruptRecord(records.path, RecordLocation("log", group, index), "it is missing")


def _state(records: Records, txn: Txn, key: bytes) -> bytes:
    records.group_state(txn, key)
    return b""


def _read(read: Callable[[], bytes | None]) -> tuple[int, CorruptRecord | None]:
    try:
        return HEAD_BYTES + len(read() or b""), None
    except CorruptRecord as error:
        return HEAD_BYTES, error
