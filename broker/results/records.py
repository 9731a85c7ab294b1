"""The fixed-size record that the result store keeps for each key, in memory and in blocks.

    id or number  8   id: the command that carried the value, whose body stays in the log
    flags         1
    expires_ms    6   entry time; 0: never

All numbers are little-endian.
"""

from __future__ import annotations

from typing import Final, NamedTuple

KEY_BYTES: Final = 15
RECORD_BYTES: Final = 15
"""Python stores 15 bytes in a block of 48, and 16 bytes in one of 64.

Two of 10^9 keys have the same digest by chance in one of 10^18 clusters.
"""

FLAGS_AT: Final = 8
FINAL: Final = 1
COUNTER: Final = 2
ENDED: Final = 4  #: a chord that has ended
EVICTABLE: Final = 8  #: the state of a task
PROTECTED: Final = 16  #: any other value, such as the scheduler's
LARGE: Final = 32  #: a value that is not copied into the archive

IS_NUMBER: Final = COUNTER | ENDED
"""Such a record has no body."""
IS_EXPENDABLE: Final = EVICTABLE | FINAL | ENDED
"""Unless it is protected. A record from before `Feature.RESULT_EVICTION` has neither of those two
flags, and counts as a task's if it is final."""


class Record(NamedTuple):
    place: int  #: an id, or a number
    flags: int
    expires_ms: int

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


def pack(place: int, flags: int, expires_ms: int) -> bytes:
    number = (place & 0xFFFF_FFFF_FFFF_FFFF) | flags << 64 | expires_ms << 72
    return number.to_bytes(RECORD_BYTES, "little")


def unpack(packed: bytes) -> Record:
    flags = packed[FLAGS_AT]
    place = int.from_bytes(packed[:8], "little", signed=bool(flags & COUNTER))
    return Record(place, flags, int.from_bytes(packed[9:], "little"))


def split(joined: bytes, size: int) -> list[bytes]:
    return [joined[at : at + size] for at in range(0, len(joined), size)]
