"""Finds the schedule entries of a restored state that are overdue.

`client/schedules.py` and `client/schedule_store.py` describe the keys. Values are read in batches,
because each read scans a shard's part of the backup.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from msgspec import Raw

from broker.actions.tasks.schedule.reader import described_entry_view
from broker.actions.tasks.schedule.stored import stored_entry_view
from broker.actions.tasks.schedule.views import EntryView
from broker.backup.file_format import Backup
from broker.backup.restored_state import RestoredShard, bodies_of
from broker.client import schedules
from broker.client.schedule_store import bucket_keys, stored_record_key
from broker.client.schedules import DescribedEntry, Description, Entry, EntryRecord
from broker.client.session.checks import decode_or_none
from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine, StoredValue
from broker.services.results.machine import FoundResult, ResultMachine
from broker.services.results.routes import key_digest
from broker.wire import commands as c
from broker.wire.cache import APPLICATIONS_KEY, ENTRIES_CACHE, RUNS_CACHE
from broker.wire.placement import cache_key

type _EntryName = tuple[str, str]
"""The names of an application and of one of its entries."""


@dataclass(slots=True)
class RestoredValues:
    """Reads one virtual host's results and cached values from a backup."""

    backup: Backup
    shards: Sequence[tuple[RestoredShard, ShardMachine]]
    vhost: str

    def results(self, keys: Iterable[str]) -> dict[str, bytes]:
        stored = {key: key_digest(self.vhost, key) for key in keys}
        return self._read(stored, lambda machine, key: machine[ResultMachine].find(key))

    def cached(self, cache: str, keys: Iterable[str]) -> dict[str, bytes]:
        stored = {key: cache_key(self.vhost, cache, key) for key in keys}
        return self._read(stored, lambda machine, key: machine[CacheMachine].stored_value(key))

    def _read(
        self,
        keys: dict[str, bytes],
        find: Callable[[ShardMachine, bytes], FoundResult | StoredValue | None],
    ) -> dict[str, bytes]:
        values = {}
        for shard, machine in self.shards:
            by_id = {}
            for key, stored in keys.items():
                if (found := find(machine, stored)) is None:
                    continue
                if found.number is None:
                    by_id[found.id] = key
                else:
                    values[key] = b"%d" % found.number
            wanted = replace(shard, needed=array("Q", sorted(by_id)))
            for bodies in bodies_of(self.backup, wanted) if by_id else ():
                for id, data in bodies:
                    put = c.decode(data)
                    if isinstance(put, c.ResultPut | c.CachePut) and isinstance(put.value, bytes):
                        values[by_id[id]] = put.value
        return values


def overdue_entries(values: RestoredValues, now_ms: int) -> Iterator[EntryView]:
    """Yield the overdue entries of a virtual host. Like a scheduler, skip the unreadable ones."""
    return (view for view in _entry_views(values, now_ms) if view.is_overdue)


def _entry_views(values: RestoredValues, now_ms: int) -> Iterator[EntryView]:
    stored, in_code = dict(_stored_entries(values)), dict(_described_entries(values))
    records = values.results(schedules.record_key(*names) for names in in_code)
    for names, described in in_code.items():
        record = decode_or_none(
            records.get(schedules.record_key(*names)), EntryRecord
        ) or EntryRecord(0)
        yield described_entry_view(names[0], described, stored.pop(names, Entry()), record, now_ms)
    records = values.cached(RUNS_CACHE, (stored_record_key(*names) for names in stored))
    for names, entry in stored.items():
        record = decode_or_none(records.get(stored_record_key(*names)), EntryRecord) or EntryRecord(
            0
        )
        yield stored_entry_view(*names, entry, record, now_ms)


def _stored_entries(values: RestoredValues) -> Iterator[tuple[_EntryName, Entry]]:
    listed = values.cached(ENTRIES_CACHE, [APPLICATIONS_KEY]).get(APPLICATIONS_KEY)
    applications = decode_or_none(listed, list[str]) or []
    owners = {key: name for name in applications for key in bucket_keys(name)}
    for key, bucket in values.cached(ENTRIES_CACHE, owners).items():
        for name, raw in (decode_or_none(bucket, dict[str, Raw]) or {}).items():
            if entry := decode_or_none(bytes(raw), Entry):
                yield (owners[key], name), entry


def _described_entries(values: RestoredValues) -> Iterator[tuple[_EntryName, DescribedEntry]]:
    counter = values.results([schedules.NAMES_KEY]).get(schedules.NAMES_KEY)
    listed = values.results(schedules.name_keys(counter)).values()
    applications = (name.decode(errors="replace") for name in listed)
    owners = {schedules.description_key(name): name for name in applications}
    for key, data in values.results(owners).items():
        if description := decode_or_none(data, Description):
            yield from (((owners[key], each.name), each) for each in description.entries)
