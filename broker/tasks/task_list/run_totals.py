"""Sums the failed and succeeded runs in the task statistics, reading each time slice only once.

The dashboard asks every few seconds, and a week of statistics can be tens of megabytes. Slices that
can no longer change are therefore cached. The requests themselves fill the cache, newest slices
first and each for a limited time, so the first totals may be lower bounds. The cache contains only
task names and counts, which erasure does not change.
"""

import sys
import threading
import time
from array import array
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import compress
from typing import Final, NamedTuple

from broker.system.clock import now_ms
from broker.wire.task_counts import unpack_states
from broker.wire.task_ends import FAILED, EndState
from broker.wire.tasks import COARSE_MS, FINE_MS, SPANS_MS
lazy from broker.client import Client
lazy from broker.client.tasks.calls import Tasks

SETTLED_MS: Final = 300_000
"""Time after its end from which a slice is cached. It allows for differences between clocks."""
CACHED_MAX: Final = 2_000_000
"""Number of cached (slice, task name) pairs, of 16 bytes each, above which a request evicts the
caches that it does not use. A cache that exceeds it alone keeps only the sums of all names.
"""


class RunTotals(NamedTuple):
    """The runs of a period."""

    failed: int
    succeeded: int
    is_complete: bool  #: false if time ran out before all of the period was read


class _Slice(NamedTuple):
    """One shard's runs in one time slice. The arrays have an item for each name."""

    start_ms: int
    names: tuple[str, ...]
    failed: array[int]
    succeeded: array[int]


@dataclass(slots=True)
class _Gap:
    """A period that has not been read completely. `until_ms` is exclusive."""

    since_ms: int
    until_ms: int
    after: tuple[int, ...] | None = ()  #: the cursor of the next request; None: there is none
    pages: list[bytes] = field(default_factory=list)  #: received, but not yet decoded


class SliceCache:
    """A virtual host's slices of one length."""

    def __init__(self, slice_ms: int) -> None:
        self.size = 0  #: number of (slice, task name) pairs
        self._slice_ms = slice_ms
        self._lock = threading.Lock()
        self._slices: list[_Slice] = []
        self._low_ms = self._high_ms = 0  #: the period that is either cached or in a gap
        self._gaps: list[_Gap] = []  #: oldest first
        self._has_names = True  #: false once the cache has been too large

    def totals(
        self,
        tasks: Tasks,
        period: tuple[int, int],
        selects: Callable[[str], bool] | None,
        within_s: float,
    ) -> RunTotals:
        """Return the runs in the slices that start within a period; see `run_totals`."""
        step, now = self._slice_ms, now_ms()
        oldest_ms = now - SPANS_MS[step] - step
        since_ms, until_ms = max(period[0] - period[0] % step, oldest_ms), period[1] or sys.maxsize
        with self._lock:
            if selects is not None and not self._has_names:
                return _read_uncached(tasks, step, (since_ms, until_ms), selects, within_s)
            cut_ms = max(self._high_ms, (now - SETTLED_MS) // step * step)
            # This read comes first, because it also checks the user's permission.
            pages, _ = tasks.read_slices(step, cut_ms)
            recent = [each for page in pages for each in _decode(page, cut_ms, sys.maxsize)]
            self._cover(oldest_ms, min(since_ms, cut_ms), cut_ms)
            self.size = sum(len(each.names) for each in self._slices)
            is_complete = self._fill(tasks, since_ms, until_ms, time.monotonic() + within_s)
            if selects is not None and not self._has_names:
                return _read_uncached(tasks, step, (since_ms, until_ms), selects, within_s)
            slices = [s for s in (*self._slices, *recent) if since_ms <= s.start_ms < until_ms]
        return RunTotals(*_sum(slices, selects), is_complete)

    def _cover(self, oldest_ms: int, since_ms: int, cut_ms: int) -> None:
        """Drop what has expired, and add gaps for the parts of a period that are not covered."""
        self._slices = [each for each in self._slices if each.start_ms >= oldest_ms]
        self._gaps = [gap for gap in self._gaps if gap.until_ms > oldest_ms]
        if self._high_ms <= oldest_ms:
            self._low_ms = self._high_ms = cut_ms
        if since_ms < self._low_ms:
            self._gaps.insert(0, _Gap(since_ms, self._low_ms))
            self._low_ms = since_ms
        if self._high_ms < cut_ms:
            last = self._gaps[-1] if self._gaps else None
            if last is not None and last.after == () and last.until_ms == self._high_ms:
                last.until_ms = cut_ms  # reading it has not started
            else:
                self._gaps.append(_Gap(self._high_ms, cut_ms))
            self._high_ms = cut_ms

    def _fill(self, tasks: Tasks, since_ms: int, until_ms: int, ends: float) -> bool:
        """Read the gaps in a period until the time `ends`, and return whether none is left."""
        for gap in [g for g in self._gaps[::-1] if g.since_ms < until_ms and g.until_ms > since_ms]:
            while gap.pages or gap.after is not None:
                if gap.pages:
                    self._add(list(_decode(gap.pages.pop(), gap.since_ms, gap.until_ms)))
                else:
                    found = tasks.read_slices_step(self._slice_ms, gap.since_ms, gap.after or ())
                    gap.pages, gap.after = found.pages[::-1], found.next
                if time.monotonic() >= ends:
                    return False
            self._gaps.remove(gap)
        return True

    def _add(self, slices: list[_Slice]) -> None:
        if self._has_names and self.size + sum(len(each.names) for each in slices) > CACHED_MAX:
            slices, self._slices, self.size = [*self._slices, *slices], [], 0
            self._has_names = False
        if not self._has_names:
            slices = list(map(_without_names, slices))
        self._slices += slices
        self.size += sum(len(each.names) for each in slices)


def _without_names(whole: _Slice) -> _Slice:
    failed, succeeded = array("Q", [sum(whole.failed)]), array("Q", [sum(whole.succeeded)])
    return _Slice(whole.start_ms, ("",), failed, succeeded)


def _read_uncached(
    tasks: Tasks,
    slice_ms: int,
    period: tuple[int, int],
    selects: Callable[[str], bool],
    within_s: float,
) -> RunTotals:
    """Sum a period from the leaders' rollups, newest first and for a limited time."""
    failed, succeeded, ends = 0, 0, time.monotonic() + within_s
    for found in tasks._read_merged(slice_ms, period[0], until_ms=period[1]):
        more = _sum((each for page in found.pages for each in _decode(page, *period)), selects)
        failed, succeeded = failed + more[0], succeeded + more[1]
        if found.next is not None and time.monotonic() >= ends:
            return RunTotals(failed, succeeded, is_complete=False)
    return RunTotals(failed, succeeded, is_complete=True)


_caches: dict[Hashable, SliceCache] = {}


def run_totals(
    client: Client,
    period: tuple[int, int],
    selects: Callable[[str], bool] | None,
    within_s: float,
) -> RunTotals:
    """Return the failed and succeeded runs of a period.

    Args:
        client: A client of the virtual host.
        period: The start and the exclusive end in Unix ms, or 0 for no limit. The start is rounded
            down to 10 s within the last hour, and otherwise to 5 minutes.
        selects: Returns whether a task name is counted. None counts all.
        within_s: Time after which no more slices are added to the cache.
    """
    slice_ms = FINE_MS if period[0] >= now_ms() - SPANS_MS[FINE_MS] - FINE_MS else COARSE_MS
    key = client.address.nodes, client.address.vhost, slice_ms
    cache = _caches.setdefault(key, SliceCache(slice_ms))
    # An empty cache has a size too, because any name is a valid virtual host.
    if sum(100 + each.size for each in list(_caches.values())) > CACHED_MAX:
        _caches.clear()
        _caches[key] = cache
    return cache.totals(client.tasks, period, selects, within_s)


def _decode(page: bytes, since_ms: int, until_ms: int) -> Iterator[_Slice]:
    for start_ms, by_name in unpack_states(page):
        if since_ms <= start_ms < until_ms and by_name:
            runs = list(zip(*[counts.states for counts in by_name.values()], strict=False))
            failed = map(sum, zip(*(runs[state] for state in FAILED), strict=True))
            names = tuple(map(sys.intern, by_name))
            yield _Slice(start_ms, names, array("I", failed), array("I", runs[EndState.SUCCESS]))


def _sum(slices: Iterable[_Slice], selects: Callable[[str], bool] | None) -> tuple[int, int]:
    failed = succeeded = 0
    for each in slices:
        if selects is None:
            failed, succeeded = failed + sum(each.failed), succeeded + sum(each.succeeded)
        elif any(chosen := list(map(selects, each.names))):
            failed += sum(compress(each.failed, chosen))
            succeeded += sum(compress(each.succeeded, chosen))
    return failed, succeeded
