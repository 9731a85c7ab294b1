"""The last run of each schedule entry, stored in the cluster and shared by all schedulers.

`broker.client.schedules` defines the keys and fields. A record is written after its task is
confirmed. If the scheduler crashes in between, its successor resends the task with the same
deduplication id, and the broker drops the duplicate.
"""

from collections.abc import Iterable

import msgspec

from broker.client import Asked, Client
from broker.client.schedules import EntryRecord, record_key

RECORD_TTL_S = 90 * 86_400.0
"""Seconds until a last-run record expires. The scheduler renews the records that it still uses."""


class Records:
    """Storage for the schedule records of one application."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._unsaved: dict[str, EntryRecord] = {}
        self._pending_writes: list[tuple[str, EntryRecord, Asked[bool]]] = []

    def load(self, client: Client, entries: Iterable[str]) -> dict[str, EntryRecord]:
        """Return the stored records, keyed by entry name.

        Unsaved records are discarded, because another scheduler may have been active in the
        meantime.
        """
        self._unsaved, self._pending_writes = {}, []
        names = list(entries)
        values = client.results.get_many([record_key(self._name, name) for name in names])
        return {
            name: msgspec.json.decode(value, type=EntryRecord)
            for name, value in zip(names, values, strict=True)
            if value is not None
        }

    def save(self, client: Client, entry: str, record: EntryRecord) -> None:
        """Start writing a record. Call `flush` to wait for the write.

        If this raises a client error, the record is kept and written later.
        """
        waits = entry in self._unsaved
        self._unsaved[entry] = record
        if waits:
            self.flush(client)  # concurrent writes of one record could be reordered
            return
        data = msgspec.json.encode(record)
        asked = client.results.put_nowait(
            record_key(self._name, entry), data, ttl=RECORD_TTL_S, unless_final=False
        )
        self._pending_writes.append((entry, record, asked))

    def flush(self, client: Client) -> None:
        """Wait until all records are written. After a client error, unwritten records are kept."""
        under_way, self._pending_writes = self._pending_writes, []
        for entry, record, asked in under_way:
            asked.wait()
            if self._unsaved.get(entry) is record:
                del self._unsaved[entry]
        for entry, record in self._unsaved.items():
            data = msgspec.json.encode(record)
            client.results.put(
                record_key(self._name, entry), data, ttl=RECORD_TTL_S, unless_final=False
            )
        self._unsaved = {}
