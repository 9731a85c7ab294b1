"""Records that the schedulers of an application share: what was sent last for each entry.

`broker.client.schedules` has their keys and fields. A record is written after the task was
confirmed. If the scheduler dies before it writes the record, the next one sends the task again with
the same deduplication id, and the broker drops it.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from broker.client import Asked, Client
from broker.client.schedules import Record, record_key

__all__ = ["Record", "Records"]

KEPT_S = 90 * 86_400.0
"""Records of removed entries expire after this time. The others are written again before."""


class Records:
    """Reads and writes the records of one application."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._unsaved: dict[str, Record] = {}
        self._under_way: list[tuple[str, Record, Asked[bool]]] = []

    def load(self, client: Client, entries: Iterable[str]) -> dict[str, Record]:
        """Return the existing records by entry. Forget unsaved ones, because another scheduler was
        active meanwhile."""
        self._unsaved, self._under_way = {}, []
        names = list(entries)
        values = client.results.get_many([record_key(self._name, name) for name in names])
        return {
            name: msgspec.json.decode(value, type=Record)
            for name, value in zip(names, values, strict=True)
            if value is not None
        }

    def save(self, client: Client, entry: str, record: Record) -> None:
        """Begin to write a record; `settle` waits for it. If this raises an error of the client,
        the record is kept and written later."""
        waits = entry in self._unsaved
        self._unsaved[entry] = record
        if waits:
            self.settle(client)  # two writes of one record could arrive in the wrong order
            return
        data = msgspec.json.encode(record)
        asked = client.results.put_nowait(
            record_key(self._name, entry), data, ttl=KEPT_S, unless_final=False
        )
        self._under_way.append((entry, record, asked))

    def settle(self, client: Client) -> None:
        """Return when all records are written. If this raises an error of the client, the other
        records are kept."""
        under_way, self._under_way = self._under_way, []
        for entry, record, asked in under_way:
            asked.wait()
            if self._unsaved.get(entry) is record:
                del self._unsaved[entry]
        for entry, record in self._unsaved.items():
            data = msgspec.json.encode(record)
            client.results.put(record_key(self._name, entry), data, ttl=KEPT_S, unless_final=False)
        self._unsaved = {}
