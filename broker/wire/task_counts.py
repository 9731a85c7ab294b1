"""What is counted of one task name in one slice of time, and how slices are packed.

Durations are counted in buckets, four for each power of two. So counts of several slices and shards
can be added, and a median from them is wrong by an eighth at most.

    page = zlib of msgpack [[beginning of a slice, {task name: TaskCounts}], ...]
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from broker.wire.task_ends import FAILED, EndState, TaskEnd

_FAILED: Final = frozenset(FAILED)


class TaskCounts(msgspec.Struct, array_like=True):
    """The runs of one task name."""

    states: list[int] = msgspec.field(default_factory=lambda: [0] * len(EndState))
    """How many ended in each `EndState`."""
    ran_us: int = 0  #: all runs together
    ran: dict[int, int] = {}  #: bucket of microseconds -> runs
    waited: dict[int, int] = {}  #: bucket of milliseconds -> runs
    failed_ms: int = 0  #: when the last one failed; the next three are of that one
    failed_id: str = ""
    error: str = ""
    message: str = ""

    @property
    def failed(self) -> int:
        """How many failed for good."""
        return sum(self.states[state] for state in FAILED)

    def count(self, end: TaskEnd, now_ms: int) -> None:
        """Count one run. Hot path: each replica does this for each task."""
        state, ran_us, waited_ms = end.state, end.ran_us, end.waited_ms
        self.states[state] += 1
        if ran_us >= 0:
            self.ran_us = min(self.ran_us + ran_us, 1 << 62)
            bucket, ran = bucket_of(ran_us), self.ran
            ran[bucket] = ran.get(bucket, 0) + 1
        if waited_ms >= 0:
            bucket, waited = bucket_of(waited_ms), self.waited
            waited[bucket] = waited.get(bucket, 0) + 1
        if state in _FAILED:
            self.failed_ms, self.failed_id = now_ms, end.task_id
            self.error, self.message = end.error, end.message

    def add(self, other: TaskCounts) -> None:
        """Count the runs of another slice or shard too."""
        self.states = list(map(int.__add__, self.states, other.states))
        self.ran_us = min(self.ran_us + other.ran_us, 1 << 62)
        for own, more in ((self.ran, other.ran), (self.waited, other.waited)):
            for bucket, runs in more.items():
                own[bucket] = own.get(bucket, 0) + runs
        if other.failed_ms and other.failed_ms >= self.failed_ms:
            self.failed_ms, self.failed_id = other.failed_ms, other.failed_id
            self.error, self.message = other.error, other.message


def add_counts(into: dict[str, TaskCounts], more: Mapping[str, TaskCounts]) -> None:
    """Add counts by their task names. `into` shares no object with `more` afterwards."""
    for name, counts in more.items():
        own = into.get(name)
        if own is None:
            own = into[name] = TaskCounts()
        own.add(counts)


def bucket_of(duration: int) -> int:
    """Return the bucket of a duration. Those below 8 have one each."""
    shift = duration.bit_length() - 3
    return duration if shift <= 0 else (shift << 2) + (duration >> shift)


def middle_of(bucket: int) -> float:
    """Return the duration that stands for all of a bucket."""
    if bucket < 8:
        return bucket
    shift = (bucket >> 2) - 1
    return ((4 + (bucket & 3)) << shift) + ((1 << shift) - 1) / 2


def quantile(buckets: Mapping[int, int], share: float) -> float | None:
    """Return the duration that this share of the runs did not exceed; None if there are none."""
    left = share * sum(buckets.values())
    for bucket in sorted(buckets):
        left -= buckets[bucket]
        if left <= 0:
            return middle_of(bucket)
    return None


decode_counts: Final = msgspec.msgpack.Decoder(dict[str, TaskCounts]).decode
_decode_page: Final = msgspec.msgpack.Decoder(list[tuple[int, dict[str, TaskCounts]]]).decode


def pack_page(slices: Iterable[tuple[int, bytes]]) -> bytes:
    """Return a page. slices: the beginning of each, and its encoded counts."""
    listed = [(start_ms, msgspec.Raw(counts)) for start_ms, counts in slices]
    return zlib.compress(msgspec.msgpack.encode(listed), 1)


def unpack_page(page: bytes) -> list[tuple[int, dict[str, TaskCounts]]]:
    """Return the beginning of each slice of a page, and its counts by task name."""
    return _decode_page(zlib.decompress(page))
