"""Estimates the timestamp of a log entry from its index, using a bounded number of samples."""

from array import array
from bisect import bisect_left

from broker.core.structures.sorted_ids import pack_numbers, unpack_numbers

SAMPLES_MAX = 8192
RESOLUTION_MS = 1000
_THINNED_MAX = SAMPLES_MAX * 3 // 4  #: samples left after thinning, so that it runs rarely
_AGES = 500  #: thinning aims for gaps of at most 1/500 of a sample's age


class EntryTimes:
    """Estimates the Unix time in ms at which a log entry was written, from its index."""

    __slots__ = ("_indexes", "_times")

    def __init__(self, packed: bytes = b"") -> None:
        """Restore the samples from the output of `packed()`, or start empty."""
        numbers = unpack_numbers(packed)
        half = len(numbers) // 2
        self._indexes, self._times = numbers[:half], numbers[half:]

    def __len__(self) -> int:
        return len(self._times)

    def packed(self) -> bytes:
        """Serialize the sampled indexes and their times as little-endian 64-bit integers."""
        return pack_numbers([self._indexes, self._times])

    def record(self, index: int, now_ms: int) -> None:
        """Record an entry's timestamp. Neither the index nor the time may decrease."""
        indexes, times = self._indexes, self._times
        if len(times) >= 2 and now_ms - times[-2] < RESOLUTION_MS:
            indexes[-1], times[-1] = index, now_ms
            return
        if len(times) >= SAMPLES_MAX:
            self._thin(now_ms)
        indexes.append(index)
        times.append(now_ms)

    def time_of_index(self, index: int) -> int:
        """Return an entry's interpolated time in Unix ms, or 0 if there are no samples.

        An entry outside the sampled range gets the time of the nearest sample.
        """
        indexes, times = self._indexes, self._times
        if not times:
            return 0
        at = bisect_left(indexes, index)
        if at == len(indexes):
            return times[-1]
        if at == 0 or indexes[at] == index:
            return times[at]
        before, low = indexes[at - 1], times[at - 1]
        return low + (times[at] - low) * (index - before) // (indexes[at] - before)

    def latest_time_of_index(self, index: int) -> int:
        """Like `time_of_index`, but round up to the next sample, by `RESOLUTION_MS` at most."""
        at, estimate = bisect_left(self._indexes, index), self.time_of_index(index)
        return estimate if at == len(self) else min(self._times[at], estimate + RESOLUTION_MS)

    def _thin(self, now_ms: int) -> None:
        ages = _AGES
        while True:
            kept = self._samples_to_keep(now_ms, ages)
            if len(kept) <= _THINNED_MAX:
                break
            ages //= 2
        # Modify the arrays in place, because `record` holds references to them.
        self._indexes[:] = array("Q", [self._indexes[at] for at in kept])
        self._times[:] = array("Q", [self._times[at] for at in kept])

    def _samples_to_keep(self, now_ms: int, ages: int) -> list[int]:
        """Return the samples to keep: the first, the last, and enough to avoid wide gaps.

        In particular, the samples at both ends of an idle period are kept.
        """
        times = self._times
        last = len(times) - 1
        kept, younger = [last], times[last]
        for at in range(last - 1, 0, -1):
            if younger - times[at - 1] > max(RESOLUTION_MS, (now_ms - times[at]) // ages):
                kept.append(at)
                younger = times[at]
        kept.append(0)
        kept.reverse()
        return kept
