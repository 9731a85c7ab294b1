"""Per-task statistics for a short period (a time slice), and their encoding for storage.

Durations are recorded in a histogram with four buckets per power of two. Histograms from different
slices and shards can therefore be added, and a median is accurate to within 12.5%.

Slices are stored in pages. A page is a zlib-compressed msgpack list of [start time of the slice,
{task name: `TaskCounts`}] pairs.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from broker.wire.task_ends import FAILED, HOLD, STATE_NAMES, EndState, TaskEnd

_FAILED: Final = frozenset(FAILED)
NO_RUNS: Final = (0,) * EndState.EXPECTED
"""Initial counts by state. Later counts are appended by the first such run, so that the replicated
state equals that of older nodes until then.
"""
COUNT_NAMES: Final = (*STATE_NAMES, HOLD)
"""The name of each count. Runs that raised `Hold` are counted apart from the other retries."""
_HOLDS: Final = COUNT_NAMES.index(HOLD)


class TaskCounts(msgspec.Struct, array_like=True):
    """Statistics for the runs of one task name."""

    states: list[int] = msgspec.field(default_factory=lambda: list(NO_RUNS))
    """Number of runs for each of `COUNT_NAMES`; see `NO_RUNS`."""
    ran_us: int = 0  #: total run time
    ran: dict[int, int] = {}  #: run time histogram: bucket of microseconds -> runs
    waited: dict[int, int] = {}  #: wait time histogram: bucket of milliseconds -> runs
    failed_ms: int = 0  #: time of the last failure, which the next three fields describe
    failed_id: str = ""
    error: str = ""
    message: str = ""

    @property
    def failed(self) -> int:
        """Number of runs that failed permanently."""
        return sum(self.states[state] for state in FAILED)

    @property
    def expected(self) -> int:
        """Number of runs that raised an expected error."""
        return sum(self.states[EndState.EXPECTED : EndState.EXPECTED + 1])

    @property
    def holds(self) -> int:
        """Number of runs that raised `Hold`."""
        return sum(self.states[_HOLDS : _HOLDS + 1])

    def count(self, end: TaskEnd, now_ms: int, is_hold: bool = False) -> None:
        """Count one run. This is a hot path, because every replica calls it for every task."""
        state, ran_us, waited_ms = _HOLDS if is_hold else end.state, end.ran_us, end.waited_ms
        while state >= len(self.states):
            self.states.append(0)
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
        """Merge in the statistics of another slice or shard."""
        self.states = add_states(self.states, other.states)
        self.ran_us = min(self.ran_us + other.ran_us, 1 << 62)
        for own, more in ((self.ran, other.ran), (self.waited, other.waited)):
            for bucket, runs in more.items():
                own[bucket] = own.get(bucket, 0) + runs
        if other.failed_ms and other.failed_ms >= self.failed_ms:
            self.failed_ms, self.failed_id = other.failed_ms, other.failed_id
            self.error, self.message = other.error, other.message


def add_states(own: Sequence[int], more: Sequence[int]) -> list[int]:
    """Add two lists of counts by state, which may differ in length."""
    return [*map(int.__add__, own, more), *own[len(more) :], *more[len(own) :]]


def add_counts(into: dict[str, TaskCounts], more: Mapping[str, TaskCounts]) -> None:
    """Merge `more` into `into` by task name, without sharing objects between them."""
    for name, counts in more.items():
        own = into.get(name)
        if own is None:
            own = into[name] = TaskCounts()
        own.add(counts)


BUCKETS: Final = 252
"""Number of histogram buckets that 64-bit durations need."""


def bucket_of(duration: int) -> int:
    """Return the histogram bucket of a duration. Values below 8 each have their own bucket."""
    shift = duration.bit_length() - 3
    return duration if shift <= 0 else (shift << 2) + (duration >> shift)


def bucket_midpoint(bucket: int) -> float:
    """Return the duration at the midpoint of a histogram bucket."""
    if bucket < 8:
        return bucket
    shift = (bucket >> 2) - 1
    return ((4 + (bucket & 3)) << shift) + ((1 << shift) - 1) / 2


def quantile(buckets: Mapping[int, int], share: float) -> float | None:
    """Return the `share` quantile (0 to 1) of a histogram, or None if it is empty."""
    left = share * sum(buckets.values())
    for bucket in sorted(buckets):
        left -= buckets[bucket]
        if left <= 0:
            return bucket_midpoint(bucket)
    return None


decode_counts: Final = msgspec.msgpack.Decoder(dict[str, TaskCounts]).decode
decode_pages: Final = msgspec.msgpack.Decoder(dict[str, bytes]).decode
"""Decodes `NumbersSeal.value` into the page of each virtual host."""
_decode_page: Final = msgspec.msgpack.Decoder(list[tuple[int, dict[str, TaskCounts]]]).decode


def pack_page(slices: Iterable[tuple[int, bytes]]) -> bytes:
    """Compress (start time, encoded counts) pairs into a page."""
    listed = [(start_ms, msgspec.Raw(counts)) for start_ms, counts in slices]
    return zlib.compress(msgspec.msgpack.encode(listed), 1)


_decode_raw: Final = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]]).decode


def split_page(page: bytes) -> list[tuple[int, bytes]]:
    """Return the (start time, encoded counts) pairs that a page was packed from."""
    return [(start_ms, bytes(counts)) for start_ms, counts in _decode_raw(zlib.decompress(page))]


class _RawCounts(msgspec.Struct, array_like=True, gc=False):
    """`TaskCounts` whose histograms stay encoded, which makes rewriting a page much faster."""

    states: msgspec.Raw
    ran_us: msgspec.Raw
    ran: msgspec.Raw
    waited: msgspec.Raw
    failed_ms: msgspec.Raw
    failed_id: msgspec.Raw
    error: msgspec.Raw
    message: str


_decode_raw_counts: Final = msgspec.msgpack.Decoder(list[tuple[int, dict[str, _RawCounts]]]).decode


def without_messages(page: bytes) -> bytes:
    """Return a page without its error messages. The exception classes remain."""
    slices = _decode_raw_counts(zlib.decompress(page))
    failed = [each for _, by_name in slices for each in by_name.values() if each.message]
    for each in failed:
        each.message = ""
    return zlib.compress(msgspec.msgpack.encode(slices), 1) if failed else page


class StateCounts(msgspec.Struct, array_like=True, gc=False):
    """The first field of `TaskCounts`. Skipping the others makes decoding several times faster."""

    states: list[int]


_decode_states: Final = msgspec.msgpack.Decoder(list[tuple[int, dict[str, StateCounts]]]).decode


def unpack_states(page: bytes) -> list[tuple[int, dict[str, StateCounts]]]:
    """Decode a page like `unpack_page`, but only the number of runs in each state."""
    return _decode_states(zlib.decompress(page))


def unpack_page(page: bytes) -> list[tuple[int, dict[str, TaskCounts]]]:
    """Decode a page into (start time, counts by task name) pairs."""
    return _decode_page(zlib.decompress(page))
