"""The numbers of each task name in one shard, in slices of 10 s and of 5 minutes.

    a task ends --> the open slice of 10 s --its time is over--> closed --NumbersSeal--> a page
                          '--> the open slice of 5 minutes --> the same, and the trends

A slice is closed by the first task that ends after it, so a shard without tasks does nothing. Pages
stay in the log, and the state only knows where. So it does not grow with names and time.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property
from typing import Final, TypeAlias

import msgspec

from broker.tasks.trends import Trend
from broker.wire.task_counts import TaskCounts, add_counts
from broker.wire.task_ends import TaskEnd
from broker.wire.tasks import COARSE_MS, FINE_MS, OTHER_TASKS, SPANS_MS

NAMES_MAX: Final = 1000
"""Task names of one virtual host in a shard. Further ones count as `OTHER_TASKS`, until one has
not run for a week."""
SHARD_NAMES_MAX: Final = 5000
"""The same limit for all virtual hosts together, because their number is not limited."""

ByName: TypeAlias = dict[str, TaskCounts]
Trends: TypeAlias = dict[tuple[str, str], Trend]
Closed: TypeAlias = tuple[int, dict[str, bytes]]
"""The beginning of a slice, and the encoded `ByName` of each virtual host."""

_encode = msgspec.msgpack.Encoder().encode


class SealedPage(msgspec.Struct, frozen=True, array_like=True):
    """Slices that are in the log."""

    first_ms: int  #: the beginning of the first one
    last_ms: int  #: and of the last one
    id: int  #: of the `NumbersSeal`


class Slices(msgspec.Struct, array_like=True):
    """The slices of one length, the oldest first."""

    step_ms: int
    start_ms: int = 0  #: of the open slice
    open: dict[str, ByName] = {}  #: by virtual host
    closed: list[Closed] = []
    pages: list[SealedPage] = []

    def move_on(self, now_ms: int) -> None:
        """Close the open slice, if its time is over."""
        start_ms = now_ms - now_ms % self.step_ms
        if start_ms == self.start_ms:
            return
        if self.open:
            self.closed.append((self.start_ms, encoded(self.open)))
        self.start_ms, self.open = start_ms, {}
        self.forget(now_ms)

    def oldest_kept_ms(self, now_ms: int) -> int:
        """Return the beginning of the oldest slice that somebody may want to see."""
        return now_ms - SPANS_MS[self.step_ms] - self.step_ms

    def forget(self, now_ms: int) -> None:
        """Forget the slices that are too old."""
        oldest_ms = self.oldest_kept_ms(now_ms)
        while self.pages and self.pages[0].last_ms < oldest_ms:
            del self.pages[0]
        while self.closed and self.closed[0][0] < oldest_ms:
            del self.closed[0]

    def seal(self, id: int, first_ms: int, count: int) -> None:
        """Replace the oldest closed slices by the page in the command with this id, if it is made
        of them."""
        if 0 < count <= len(self.closed) and self.closed[0][0] == first_ms:
            self.pages.append(SealedPage(first_ms, self.closed[count - 1][0], id))
            del self.closed[:count]


def encoded(counts: dict[str, ByName]) -> dict[str, bytes]:
    """Return the counts of each virtual host, as a closed slice has them."""
    return {vhost: _encode(names) for vhost, names in counts.items()}


def with_slice(trends: Trends, counts: dict[str, ByName], start_ms: int) -> Trends:
    """Return the trends with the runs of one more slice."""
    return trends | {
        (vhost, name): trends[vhost, name].plus(runs, start_ms)
        for vhost, names in counts.items()
        for name, runs in names.items()
    }


class ShardNumbers(msgspec.Struct, array_like=True, dict=True):
    """All numbers of one shard. A checkpoint has this as it is."""

    fine: Slices = msgspec.field(default_factory=lambda: Slices(FINE_MS))
    coarse: Slices = msgspec.field(default_factory=lambda: Slices(COARSE_MS))
    """Its open slice lacks what is in the open slice of `fine`."""
    trends: Trends = {}  #: by virtual host and name; without the open slice of `fine`

    def of_step(self, step_ms: int) -> Slices:
        return self.fine if step_ms == FINE_MS else self.coarse

    @cached_property
    def _name_counts(self) -> Counter[str]:
        """The number of `trends` by virtual host. It is derived, so no checkpoint has it."""
        return Counter(vhost for vhost, _ in self.trends)

    def count(self, vhost: str, end: TaskEnd, now_ms: int, *, per_vhost: bool = True) -> None:
        """Count a run that ends now.

        per_vhost: if false, virtual hosts share `NAMES_MAX`, as before `Feature.FAIR_SHARES`.
        """
        fine = self.fine
        if now_ms >= fine.start_ms + FINE_MS:
            self._move_on(now_ms)
        try:
            counts = fine.open[vhost][end.task]
        except KeyError:
            counts = self._open(vhost, end.task, per_vhost=per_vhost)
        counts.count(end, now_ms)

    def _open(self, vhost: str, name: str, *, per_vhost: bool) -> TaskCounts:
        trends = self.trends
        if (vhost, name) not in trends:
            used = self._name_counts[vhost] if per_vhost else len(trends)
            if used >= NAMES_MAX or len(trends) >= SHARD_NAMES_MAX:
                name = OTHER_TASKS
            if (vhost, name) not in trends:
                self._name_counts[vhost] += 1
                trends[vhost, name] = Trend()
        return self.fine.open.setdefault(vhost, {}).setdefault(name, TaskCounts())

    def _move_on(self, now_ms: int) -> None:
        fine, coarse = self.fine, self.coarse
        self.trends = with_slice(self.trends, fine.open, fine.start_ms)
        for vhost, names in fine.open.items():
            add_counts(coarse.open.setdefault(vhost, {}), names)
        fine.move_on(now_ms)
        if now_ms >= coarse.start_ms + COARSE_MS:
            coarse.move_on(now_ms)
            oldest_ms = coarse.oldest_kept_ms(now_ms)
            self.trends = {
                key: trend for key, trend in self.trends.items() if trend.last_ms >= oldest_ms
            }
            vars(self).pop("_name_counts", None)
