"""Stores the schedule entries that can be changed at run time, in two reserved caches.

    raftmq.schedules       applications             the names of the applications with entries
                           <application>/<bucket>   a JSON object of `Entry` values by entry name
    raftmq.schedule-runs   <application>/<entry>    an `EntryRecord`, written by the scheduler
                           <application>            a `Summary`, written by the scheduler

The cache is used because it is durable, never evicts, and shows the scheduler which values have
changed without a network call. Entries are hashed into `BUCKETS` values because the cache cannot
list its keys. Buckets are changed by compare-and-set, so concurrent edits are never lost.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from broker.client.cache.calls import UNKNOWN
from broker.client.schedules import (
    ENTRY_NAME_BYTES_MAX,
    Entry,
    EntryRecord,
    Summary,
    encode_entry,
    requested_run_id,
)
from broker.client.session.checks import chunked, decode_or_none, truncate_with_hash
from broker.errors import Code, ContentTooLarge, DeadlineExceeded, refusal
from broker.wire.cache import APPLICATIONS_KEY, ENTRIES_CACHE, RUNS_CACHE, ScheduleEdit
from broker.wire.lasting_limits import LastingLimit
lazy from broker.client.cache.cache import Cache
lazy from broker.client.client import Client

BUCKETS: Final = 1024
REQUESTED_RUNS_MAX: Final = 100
"""Maximum number of manual runs of one entry that wait for the scheduler."""

_APPLICATION_BYTES_MAX: Final = 200
_BUCKETS_PER_READ: Final = 64
_KEYS_PER_CALL: Final = 1000

type Stored = Entry | str
"""An entry, or the reason why it cannot be read."""
Change = Callable[[str, "Stored | None"], "Entry | None"]
"""Maps an entry's name and current value to its new value, where None means that it is absent."""

_decode_bucket = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_entry = msgspec.json.Decoder(Entry).decode


def applications(client: Client) -> list[str]:
    """Return the names of the applications that have ever stored an entry."""
    return _names(_cache(client, ENTRIES_CACHE).get(APPLICATIONS_KEY))


def _cache(client: Client, name: str, capacity_bytes: int = 0) -> Cache:
    return client.cache(name, serializer="bytes", capacity_bytes=capacity_bytes)


def _names(data: bytes | None) -> list[str]:
    return decode_or_none(data, list[str]) or []


def _parse_entry(raw: Raw) -> Stored:
    try:
        return _decode_entry(raw)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return f"the stored entry is invalid: {error}"


def bucket_of(name: str) -> int:
    return int.from_bytes(blake2b(name.encode(), digest_size=4).digest(), "little") % BUCKETS


def bucket_keys(application: str) -> list[str]:
    prefix = _key_prefix(application)
    return [f"{prefix}/{bucket}" for bucket in range(BUCKETS)]


def stored_record_key(application: str, name: str) -> str:
    return truncate_with_hash(f"{_key_prefix(application)}/ {name}", 512)


def _key_prefix(application: str) -> str:
    return truncate_with_hash(application, _APPLICATION_BYTES_MAX).replace("/", "//")


def _times(entry: Entry) -> tuple[object, ...]:
    """Return the fields whose change cancels an overdue run."""
    if entry.at_us:
        return (entry.at_us,)
    return (entry.cron, entry.timezone, entry.spread) if entry.cron else (entry.every, entry.spread)


def _now_us() -> int:
    return time.time_ns() // 1000


class ScheduleStore:
    """The stored entries of one application. Every method may raise the errors of `Client`.

    Args:
        client: The client to use. All stores of one client must have the same `watches`.
        application: The name of the application's scheduler.
        watches: Whether to keep local copies of the entries, which `changed_buckets` needs.
        now_us: Returns the current Unix time in microseconds.
    """

    def __init__(
        self,
        client: Client,
        application: str,
        *,
        watches: bool = False,
        now_us: Callable[[], int] = _now_us,
    ) -> None:
        self.application, self._client, self._now_us = application, client, now_us
        self._entries = _cache(client, ENTRIES_CACHE, 4 << 30 if watches else 0)
        self._runs = _cache(client, RUNS_CACHE)
        self._prefix = _key_prefix(application)
        self._keys = bucket_keys(application)
        self._seen: list[bytes | None] = []
        self._is_registered = False

    # --- reading --------------------------------------------------------------------------

    def get(self, name: str) -> Stored | None:
        """Return an entry, or None if there is none with this name."""
        key = self._keys[bucket_of(name)]
        raw = self._bucket(key, self._entries.get(key)).get(name)
        return None if raw is None else _parse_entry(raw)

    def entries(self, prefix: str = "") -> Iterator[tuple[str, Stored]]:
        """Yield the entries whose names start with `prefix`, in no particular order."""
        for key, data in self._read_buckets(self._keys):
            for name, raw in self._bucket(key, data).items():
                if name.startswith(prefix):
                    yield name, _parse_entry(raw)

    def _read_buckets(self, wanted: Sequence[str]) -> Iterator[tuple[str, bytes | None]]:
        for keys in chunked(wanted, _BUCKETS_PER_READ):
            found = self._entries.get_many(keys)
            yield from ((key, found.get(key)) for key in keys)

    def changed_buckets(self) -> dict[int, bytes | None]:
        """Return the buckets that differ from those last passed to `acknowledge`.

        This makes no network call while the local copies are valid.
        """
        if not self._seen:
            if self.application not in _names(self._entries.get(APPLICATIONS_KEY)):
                return {}
            self._seen = [None] * BUCKETS
        current = list(map(self._entries.held, self._keys))
        if current == self._seen:
            return {}
        # Read in bulk, because a leader change drops all copies from its shard.
        buckets = dict(zip(self._keys, current, strict=True))
        buckets.update(self._read_buckets([key for key in buckets if buckets[key] is UNKNOWN]))
        return {at: data for at, data in enumerate(buckets.values()) if data != self._seen[at]}

    def acknowledge(self, bucket: int, data: bytes | None) -> None:
        self._seen[bucket] = data

    def parse(self, bucket: int, data: bytes | None) -> dict[str, Stored]:
        """Return the entries of a bucket. Raises `PreconditionFailed` if it is damaged."""
        return {
            name: _parse_entry(raw) for name, raw in self._bucket(self._keys[bucket], data).items()
        }

    @staticmethod
    def _bucket(key: str, data: bytes | None) -> dict[str, Raw]:
        try:
            return {} if data is None else _decode_bucket(data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            text = (
                f"key {key!r} of cache {ENTRIES_CACHE} has been overwritten ({error}): delete it "
                "with `raftmq cache delete`, and set its entries again"
            )
            raise refusal(Code.PRECONDITION_FAILED, text) from None

    # --- editing --------------------------------------------------------------------------

    def set(self, entries: Mapping[str, Entry]) -> list[str]:
        """Create or replace entries, and return the names of those that changed.

        A replaced entry stays paused. If its times change, it is not sent for times before the
        change. An interval keeps its phase unless its length changes. `paused`, `start_us` and
        `since_us` of the given entries are stored only for entries that do not exist yet.

        A single run whose time has passed is due immediately, unless it has a later `since_us`.
        """
        now = self._now_us()

        def change(name: str, old: Stored | None) -> Entry:
            new = entries[name]
            if not isinstance(old, Entry):
                start = 0 if new.at_us and new.since_us else new.start_us or now
                return replace(new, start_us=start, since_us=new.since_us or now)
            has_same_times = (new.every, new.at_us) == (old.every, old.at_us)
            is_finished = 0 < new.at_us <= new.since_us
            start = old.start_us if has_same_times else 0 if is_finished else now
            new = replace(
                new, paused=old.paused, runs=old.runs, start_us=start, since_us=old.since_us
            )
            if encode_entry(new) == encode_entry(old):
                return old
            return new if _times(new) == _times(old) else replace(new, since_us=now)

        return self._update("set", entries, change)

    def set_paused(self, name: str, paused: bool, *, is_in_code: bool = False) -> bool:
        """Pause or resume an entry, and return whether that changed it.

        `is_in_code` means that `beat_schedule` defines the entry. Raises `NotFound` otherwise, if
        the entry does not exist.
        """
        now = self._now_us()

        def change(name: str, old: Stored | None) -> Entry | None:
            entry = self._editable(name, old, is_in_code)
            if entry.paused == paused:
                return None if old is None else entry
            return replace(entry, paused=paused, since_us=now)

        return bool(self._update("pause" if paused else "resume", [name], change))

    def request_run(self, name: str, *, is_in_code: bool = False) -> str:
        """Ask the scheduler to send an entry's task now, and return the ID that it will have."""
        sent_us, requested_us = self.records([name]).get(name, EntryRecord(0)).requested_us, 0

        def change(name: str, old: Stored | None) -> Entry:
            nonlocal requested_us
            entry = self._editable(name, old, is_in_code)
            runs = [each for each in entry.runs if each > sent_us]
            if len(runs) >= REQUESTED_RUNS_MAX:
                text = LastingLimit.REQUESTED_RUNS.format(len(runs), repr(name))
                raise refusal(Code.RESOURCE_EXHAUSTED, text)
            requested_us = max(self._now_us(), max(entry.runs, default=sent_us) + 1)
            return replace(entry, runs=(*runs, requested_us))

        self._update("run", [name], change)
        return requested_run_id(self.application, name, requested_us)

    def delete(self, name: str) -> bool:
        """Delete an entry, and return whether it existed."""
        existed = bool(self._update("delete", [name], lambda name, old: None))
        self.delete_records([name])
        return existed

    def _editable(self, name: str, old: Stored | None, is_in_code: bool) -> Entry:
        if isinstance(old, str):
            raise refusal(Code.PRECONDITION_FAILED, f"entry {name!r}: {old}; set it again")
        if is_in_code or (old is not None and old.task):
            return old or Entry()
        text = f"application {self.application!r} has no schedule entry {name!r}"
        raise refusal(Code.NOT_FOUND, text)

    def _update(self, verb: str, names: Iterable[str], change: Change) -> list[str]:
        """Apply `change` to each entry atomically, and return the names of those that changed.

        `verb` describes the change in the audit log.
        """
        by_bucket: defaultdict[int, list[str]] = defaultdict(list)
        for name in names:
            by_bucket[bucket_of(name)].append(name)
        return [
            name
            for bucket, own in by_bucket.items()
            for name in self._update_bucket(verb, self._keys[bucket], own, change)
        ]

    def _update_bucket(self, verb: str, key: str, names: list[str], change: Change) -> list[str]:
        for _ in self._attempts():
            data, version = self._entries.look(key) or (None, 0)
            bucket, changed = self._bucket(key, data), []
            for name in names:
                old = _parse_entry(bucket[name]) if name in bucket else None
                if (new := change(name, old)) is old:
                    continue
                changed.append(name)
                if new is None:
                    del bucket[name]
                else:
                    bucket[name] = Raw(encode_entry(new))
            if not changed:
                return []
            self._register()
            edit = ScheduleEdit(verb, self.application, ", ".join(changed)[:ENTRY_NAME_BYTES_MAX])
            try:
                put = self._entries.plans.put_if(key, msgspec.json.encode(bucket), version, 0, edit)
                if self._entries.run(put, None):
                    return changed
            except ContentTooLarge as error:
                text = LastingLimit.SCHEDULE.format(error)
                raise refusal(Code.RESOURCE_EXHAUSTED, text) from None
        raise AssertionError("unreachable: _attempts raises")

    def _register(self) -> None:
        """List the application, which must precede its first entry so that the entry is found."""
        for _ in () if self._is_registered else self._attempts():
            data, version = self._entries.look(APPLICATIONS_KEY) or (None, 0)
            names = _names(data)
            if self.application in names or self._entries.compare_and_set(
                APPLICATIONS_KEY, msgspec.json.encode([*names, self.application]), version
            ):
                self._is_registered = True
                return

    def _attempts(self) -> Iterator[None]:
        deadline = time.monotonic() + self._client.timeout
        yield
        while time.monotonic() < deadline:
            yield
        raise DeadlineExceeded("the schedule was not changed because of concurrent edits")

    # --- the scheduler's records ----------------------------------------------------------

    def records(self, names: Iterable[str]) -> dict[str, EntryRecord]:
        """Return the records of the entries that the scheduler has sent."""
        found = {}
        for batch in chunked(names, _KEYS_PER_CALL):
            values = self._runs.get_many(map(self._record_key, batch))
            for name in batch:
                if record := decode_or_none(values.get(self._record_key(name)), EntryRecord):
                    found[name] = record
        return found

    def save_records(self, records: Mapping[str, EntryRecord]) -> None:
        for batch in chunked(records, _KEYS_PER_CALL):
            values = {self._record_key(name): msgspec.json.encode(records[name]) for name in batch}
            self._runs.put_many(values)

    def delete_records(self, names: Iterable[str]) -> None:
        for batch in chunked(names, _KEYS_PER_CALL):
            self._runs.delete_many(map(self._record_key, batch))

    def summary(self) -> Summary | None:
        """Return the scheduler's last summary, or None if no scheduler has read the entries."""
        return decode_or_none(self._runs.get(self._prefix), Summary)

    def save_summary(self, summary: Summary) -> None:
        self._runs.put(self._prefix, msgspec.json.encode(summary))

    def _record_key(self, name: str) -> str:
        return stored_record_key(self.application, name)
