"""A compact mapping from 64-bit numbers to Celery task IDs."""

import re
from dataclasses import dataclass, field
from uuid import UUID

from broker.core.structures.sorted_ids import SortedPairs

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_LOW_BITS = (1 << 64) - 1


@dataclass(slots=True)
class TaskIds:
    """Maps numbers to task IDs. An entry takes 32 bytes if the task ID is a UUID."""

    highs: SortedPairs = field(default_factory=SortedPairs)  #: the two halves of a UUID
    lows: SortedPairs = field(default_factory=SortedPairs)
    others: dict[int, str] = field(default_factory=dict)  #: task IDs that are not UUIDs

    def __len__(self) -> int:
        return len(self.highs) + len(self.others)

    def add(self, number: int, task_id: str) -> None:
        """Add an entry for a number that has none."""
        if _UUID.fullmatch(task_id):
            value = UUID(task_id).int
            self.highs.add(number, value >> 64)
            self.lows.add(number, value & _LOW_BITS)
        else:
            self.others[number] = task_id

    def get(self, number: int) -> str:
        """Return a number's task ID, or "" if it has none."""
        high, low = self.highs.second_of(number), self.lows.second_of(number)
        if high is None or low is None:
            return self.others.get(number, "")
        return str(UUID(int=high << 64 | low))

    def remove(self, number: int) -> None:
        self.others.pop(number, None)
        self.highs.pop(number)
        self.lows.pop(number)
