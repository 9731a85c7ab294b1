"""The fixed-size record that the result store keeps for each key, in memory and in blocks.

    id or number  8   id of the command that carried the value, whose body stays in the log
    flags         1
    expires_ms    6   in log entry time; 0 for no expiry

All numbers are little-endian.
"""

from typing import Final, NamedTuple

KEY_BYTES: Final = 15
RECORD_BYTES: Final = 15
"""Sizes in bytes of a key digest and of a record.

Both are 15 because Python allocates 48 bytes for a `bytes` object of that length, but 64 bytes for
one of length 16. With 10^9 keys, the probability of a digest collision in a cluster is 1 in 10^18.
"""

FLAGS_AT: Final = 8
FINAL: Final = 1
COUNTER: Final = 2
ENDED: Final = 4  #: marks a chord that has ended
EVICTABLE: Final = 8  #: a task's state, which may be evicted when the store is full
PROTECTED: Final = 16  #: never evicted; for example, a beat scheduler record
LARGE: Final = 32  #: a value that is too large to archive

IS_NUMBER: Final = COUNTER | ENDED
"""Flags of the records that contain a number instead of referring to a value in the log."""
IS_EXPENDABLE: Final = EVICTABLE | FINAL | ENDED
"""Flags that make a record evictable, unless it is also `PROTECTED`. A record written without
`Rules.evicts_results` is neither `EVICTABLE` nor `PROTECTED`, and counts as a task state if it
is final.
"""


class ResultRecord(NamedTuple):
    place: int  #: a command id, or the number itself if `IS_NUMBER`
    flags: int
    expires_ms: int

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


def pack(place: int, flags: int, expires_ms: int) -> bytes:
    number = (place & 0xFFFF_FFFF_FFFF_FFFF) | flags << 64 | expires_ms << 72
    return number.to_bytes(RECORD_BYTES, "little")


def unpack(packed: bytes) -> ResultRecord:
    flags = packed[FLAGS_AT]
    place = int.from_bytes(packed[:8], "little", signed=bool(flags & COUNTER))
    return ResultRecord(place, flags, expiry_of(packed))


def expiry_of(packed: bytes) -> int:
    """Return a record's `expires_ms` without unpacking the other fields."""
    return int.from_bytes(packed[FLAGS_AT + 1 :], "little")


def split(joined: bytes, size: int) -> list[bytes]:
    return [joined[at : at + size] for at in range(0, len(joined), size)]
