"""The leader's cache of task statistics summed over longer intervals, called rollups.

A week has 2,016 slices of 5 minutes, but only 84 rollups of two hours. Rollups are derived from the
slices in the background and are not replicated. A period without one is answered from its slices,
so rollups change only the cost of an answer.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from broker.core.shard.shard import Shard
from broker.services.history.machine import TaskMachine
from broker.services.history.statistics import ByName, SealedPage, Slices
from broker.wire.task_counts import TaskCounts, decode_counts, decode_pages, pack_page, split_page
from broker.wire.tasks import COARSE_MS, DAY_MS, FINE_MS, SPANS_MS

ROLLUP_BYTES_MAX: Final = 32 << 20
"""Size of all rollups on a node at which a further one can only replace an older one."""
STEP_UNITS: Final = 3000
"""Work per step of building a rollup. One unit corresponds to about a microsecond."""


class Tier(NamedTuple):
    """The rollups of one length."""

    length_ms: int
    slice_ms: int  #: length of the slices that they are built from
    kept_ms: int


TIERS: Final = (
    Tier(7_200_000, COARSE_MS, SPANS_MS[COARSE_MS]),
    Tier(900_000, COARSE_MS, DAY_MS + 900_000),
    Tier(60_000, FINE_MS, SPANS_MS[FINE_MS]),
)
"""The intervals of the dashboard's week, day and hour, longest first."""


def read_page(shard: Shard, page: SealedPage) -> dict[str, bytes]:
    """Read a page of statistics from the log, and return the part of each virtual host."""
    return decode_pages(shard.read_value_command(page.id, cache=False).value)


class Rollups:
    """The rollups of one shard, while this node leads it."""

    def __init__(self, shard: Shard) -> None:
        self._shard, self._machine = shard, shard.machine[TaskMachine]
        self.pages: dict[Tier, dict[int, dict[str, bytes]]] = {tier: {} for tier in TIERS}
        """Pages of one slice each, keyed by tier, start time and virtual host."""
        self.size = 0  #: bytes in `pages`
        self._building: Iterator[int] | None = None
        self._idle_at: tuple[int, int] | None = None  #: the times at which nothing was left to do

    def clear(self) -> None:
        """Discard all rollups, because they may contain last errors that are being erased."""
        self.pages = {tier: {} for tier in TIERS}
        self.size, self._building, self._idle_at = 0, None, None

    def step(self, now_ms: int, free_bytes: int) -> bool:
        """Do one step of building the missing rollups. Return whether any work is left."""
        times = self._machine.numbers.fine.start_ms, now_ms // FINE_MS
        if times == self._idle_at or any(each.errors for each in self._machine.erasures.pending):
            return False
        units, size_max = 0, self.size + free_bytes
        while True:
            self._building = self._building or self._start_next(max(now_ms, times[0]), size_max)
            if self._building is None:
                self._idle_at = times
                return False
            for cost in self._building:
                if (units := units + cost) >= STEP_UNITS:
                    return True
            self._building = None

    def _start_next(self, now_ms: int, size_max: int) -> Iterator[int] | None:
        """Evict expired rollups, and start the newest missing one for which there is space."""
        for tier, pages in self.pages.items():
            for start_ms in [each for each in pages if each < _oldest_ms(tier, now_ms)]:
                self._evict(tier, start_ms)
        for tier, pages in self.pages.items():
            starts = _complete_intervals(tier, self._machine.numbers.of_step(tier.slice_ms), now_ms)
            if (missing_ms := next((each for each in starts if each not in pages), None)) is None:
                continue
            while self.size >= size_max and min(pages, default=missing_ms) < missing_ms:
                self._evict(tier, min(pages))
            if self.size < size_max:
                return self._build(tier, missing_ms)
        return None

    def _evict(self, tier: Tier, start_ms: int) -> None:
        self.size -= sum(map(len, self.pages[tier].pop(start_ms).values()))

    def _build(self, tier: Tier, start_ms: int) -> Iterator[int]:
        """Build one rollup, and yield the cost of each piece of work."""
        yield 50
        sums: dict[str, ByName] = {}
        slices = self._machine.numbers.of_step(tier.slice_ms)
        for vhost, encoded in self._slices_between(slices, start_ms, start_ms + tier.length_ms):
            own, names = sums.setdefault(vhost, {}), decode_counts(encoded)
            yield 20 + len(encoded) // 60
            for name, counts in names.items():
                if name not in own:
                    own[name] = TaskCounts()
                own[name].add(counts)
                yield 2 + (len(counts.ran) + len(counts.waited)) // 6
        pages = {}
        for vhost, names in sums.items():
            encoded = msgspec.msgpack.encode(names)
            pages[vhost] = pack_page([(start_ms, encoded)])
            yield 50 + len(encoded) // 30
        self.pages[tier][start_ms] = pages
        self.size += sum(map(len, pages.values()))

    def _slices_between(
        self, slices: Slices, since_ms: int, before_ms: int
    ) -> Iterator[tuple[str, bytes]]:
        """Yield the virtual hosts and encoded counts of the slices in a period, oldest first."""
        # Slices are sealed and pages expire between steps, so each is looked up by time.
        while True:
            at = bisect_left(slices.pages, since_ms, key=lambda page: page.last_ms)
            if at == len(slices.pages) or (page := slices.pages[at]).first_ms >= before_ms:
                break
            for vhost, packed in read_page(self._shard, page).items():
                for at_ms, encoded in split_page(packed):
                    if since_ms <= at_ms < before_ms:
                        yield vhost, encoded
            since_ms = page.last_ms + slices.step_ms
        for counts in [each for at_ms, each in slices.closed if since_ms <= at_ms < before_ms]:
            yield from counts.items()


def _oldest_ms(tier: Tier, now_ms: int) -> int:
    return now_ms - tier.kept_ms - tier.slice_ms


def _complete_intervals(tier: Tier, slices: Slices, now_ms: int) -> range:
    """Return the starts of the retained intervals whose slices are all closed, newest first."""
    if not slices.pages and not slices.closed:
        return range(0)
    first_ms = slices.pages[0].first_ms if slices.pages else slices.closed[0][0]
    newest_ms = slices.start_ms - slices.start_ms % tier.length_ms - tier.length_ms
    too_old_ms = max(_oldest_ms(tier, now_ms) - 1, first_ms - tier.length_ms)
    return range(newest_ms, too_old_ms, -tier.length_ms)
