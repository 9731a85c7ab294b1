"""Minimal state machine that exposes divergence: a running checksum of all entries."""

from dataclasses import dataclass
from zlib import crc32

import msgspec

from raftlog.messages import Entry


@dataclass(slots=True)
class Machine:
    """State machine whose `sum` depends on the content and order of all entries up to `index`."""

    index: int = 0
    sum: int = 0

    def apply(self, entry: Entry) -> None:
        """Apply the next entry."""
        assert entry.index == self.index + 1, f"entry {entry.index} after {self.index}"
        self.index = entry.index
        self.sum = fold(self.sum, entry)

    def dump(self) -> bytes:
        """Serialize the state for a snapshot."""
        return msgspec.msgpack.encode((self.index, self.sum))

    @classmethod
    def load(cls, data: bytes) -> Machine:
        """Restore a machine from snapshot data."""
        index, total = msgspec.msgpack.decode(data, type=tuple[int, int])
        return cls(index, total)


def fold(total: int, entry: Entry) -> int:
    """Return the checksum updated with one more entry."""
    return crc32(entry.data, total ^ (entry.term << 1 | entry.kind))
