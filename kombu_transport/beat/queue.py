"""A queue of due schedule entries, with constant amortized cost per due entry."""

from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, NamedTuple


class Wakeup(NamedTuple):
    """The time at which the scheduler must next check an entry.

    The time is valid until the entry or its schedule is replaced.
    """

    at: datetime
    entry: Any
    schedule: Any


class DueQueue:
    """The entries that were due at the last scan, earliest first.

    Applications add, replace and remove entries without notifying the scheduler, so only a full
    scan detects every change. A single scan serves all entries that are due at that time.
    """

    def __init__(self, compute: Callable[[Any, datetime], datetime]) -> None:
        """Create an empty queue. `compute(entry, now)` returns an entry's next processing time."""
        self._compute = compute
        self._wakeups: dict[str, Wakeup] = {}
        self._due: deque[Wakeup] = deque()

    def __len__(self) -> int:
        return len(self._due)

    def scan(self, entries: Mapping[str, Any], now: datetime) -> datetime | None:
        """Queue the due entries and return the earliest wakeup time (None if there is none)."""
        cached, self._wakeups = self._wakeups, {}
        for entry in list(entries.values()):
            wakeup = cached.get(entry.name)
            if wakeup is None or wakeup.entry is not entry or wakeup.schedule is not entry.schedule:
                wakeup = Wakeup(self._compute(entry, now), entry, entry.schedule)
            self._wakeups[entry.name] = wakeup
        due = (wakeup for wakeup in self._wakeups.values() if wakeup.at <= now)
        self._due = deque(sorted(due, key=lambda wakeup: wakeup.at))
        return min((wakeup.at for wakeup in self._wakeups.values()), default=None)

    def pop(self, entries: Mapping[str, Any]) -> Any:
        """Remove and return the next due entry that is still in the schedule, or None."""
        while self._due:
            entry = self._due.popleft().entry
            if entries.get(entry.name) is entry:
                return entry
        return None

    def defer(self, entry: Any, until: datetime) -> None:
        """Exclude an entry from scans until the given time."""
        self._wakeups[entry.name] = Wakeup(until, entry, entry.schedule)
