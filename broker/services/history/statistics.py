"""Per-task statistics of one shard, in time slices of 10 seconds and 5 minutes.

A finished run is counted in the open 10-second slice. When that slice is closed, its counts are
added to the open 5-minute slice and to the trends. A slice is closed by the first run that finishes
after its interval, so an idle shard does no work.

A `NumbersSeal` command packs closed slices of either length into a page. Pages stay in the log and
the state holds only their positions, so that the state does not grow with the number of task names
and slices.
"""

from collections import Counter
from functools import cached_property
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.services.history.trends import Trend
from broker.wire.task_counts import TaskCounts, add_counts
from broker.wire.task_ends import TaskEnd
from broker.wire.tasks import COARSE_MS, FINE_MS, OTHER_TASKS, SPANS_MS

NAMES_MAX: Final = 1000
"""Maximum number of task names per virtual host in a shard. Further names are counted as
`OTHER_TASKS` until an existing one has not run for a week.
"""
SHARD_NAMES_MAX: Final = 5000
"""Maximum number of task names in a shard, across all virtual hosts."""

ByName = dict[str, TaskCounts]
Trends = dict[tuple[str, str], Trend]
Closed = tuple[int, dict[str, bytes]]
"""A closed slice: its start time and the encoded `ByName` of each virtual host."""

_encode = msgspec.msgpack.Encoder().encode


class SealedPage(msgspec.Struct, frozen=True, array_like=True):
    """A reference to a page of slices stored in the log."""

    first_ms: int  #: start of the first slice
    last_ms: int  #: start of the last slice
    id: int  #: command ID of the `NumbersSeal`


class Slices(msgspec.Struct, array_like=True):
    """The time slices of statistics at one resolution (10 seconds or 5 minutes), oldest first."""

    step_ms: int
    start_ms: int = 0  #: start of the open slice
    open: dict[str, ByName] = {}  #: keyed by virtual host
    closed: list[Closed] = []
    pages: list[SealedPage] = []

    def advance(self, now_ms: int) -> None:
        """Close the open slice if its interval has elapsed."""
        start_ms = now_ms - now_ms % self.step_ms
        if start_ms == self.start_ms:
            return
        if self.open:
            self.closed.append((self.start_ms, encode_counts_by_vhost(self.open)))
        self.start_ms, self.open = start_ms, {}
        self.discard_expired(now_ms)

    def oldest_kept_ms(self, now_ms: int) -> int:
        """Return the start of the oldest slice that must still be retained."""
        return now_ms - SPANS_MS[self.step_ms] - self.step_ms

    def discard_expired(self, now_ms: int) -> None:
        """Discard the slices and pages that are past their retention period."""
        oldest_ms = self.oldest_kept_ms(now_ms)
        while self.pages and self.pages[0].last_ms < oldest_ms:
            del self.pages[0]
        while self.closed and self.closed[0][0] < oldest_ms:
            del self.closed[0]

    def seal(self, id: int, first_ms: int, count: int) -> None:
        """Replace the oldest closed slices with the page that was packed from them.

        Do nothing if those slices are no longer the oldest in memory.
        """
        if 0 < count <= len(self.closed) and self.closed[0][0] == first_ms:
            self.pages.append(SealedPage(first_ms, self.closed[count - 1][0], id))
            del self.closed[:count]

    def replace_page(self, old_id: int, id: int) -> None:
        """Replace a page with a copy in which last errors are erased, unless it has expired."""
        self.pages = [replace(each, id=id) if each.id == old_id else each for each in self.pages]


def encode_counts_by_vhost(counts: dict[str, ByName]) -> dict[str, bytes]:
    """Encode the counts of each virtual host for a closed slice."""
    return {vhost: _encode(names) for vhost, names in counts.items()}


def with_slice(trends: Trends, counts: dict[str, ByName], start_ms: int) -> Trends:
    """Return the trends updated with the runs of one more slice."""
    return trends | {
        (vhost, name): trends[vhost, name].plus(runs, start_ms)
        for vhost, names in counts.items()
        for name, runs in names.items()
    }


class ShardNumbers(msgspec.Struct, array_like=True, dict=True):
    """All task statistics of one shard. This struct is stored in checkpoints unchanged."""

    fine: Slices = msgspec.field(default_factory=lambda: Slices(FINE_MS))
    coarse: Slices = msgspec.field(default_factory=lambda: Slices(COARSE_MS))
    """The 5-minute slices. The open one does not yet include the open slice of `fine`."""
    trends: Trends = {}  #: keyed by (virtual host, task); excludes the open slice of `fine`

    def of_step(self, step_ms: int) -> Slices:
        return self.fine if step_ms == FINE_MS else self.coarse

    @cached_property
    def _name_counts(self) -> Counter[str]:
        """The number of task names in `trends` for each virtual host. Not checkpointed.

        It can be derived from `trends` at any time.
        """
        return Counter(vhost for vhost, _ in self.trends)

    def count(
        self,
        vhost: str,
        end: TaskEnd,
        now_ms: int,
        *,
        per_vhost: bool = True,
        is_hold: bool = False,
    ) -> None:
        """Count a run that has just finished.

        Args:
            per_vhost: If false, the limit of `NAMES_MAX` task names applies to all virtual hosts
                together; see `Rules.limits_names_per_vhost`.
            is_hold: Whether a `Hold` command has reported the run.
        """
        fine = self.fine
        if now_ms >= fine.start_ms + FINE_MS:
            self._advance(now_ms)
        try:
            counts = fine.open[vhost][end.task]
        except KeyError:
            counts = self._open(vhost, end.task, per_vhost=per_vhost)
        counts.count(end, now_ms, is_hold)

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

    def _advance(self, now_ms: int) -> None:
        fine, coarse = self.fine, self.coarse
        self.trends = with_slice(self.trends, fine.open, fine.start_ms)
        for vhost, names in fine.open.items():
            add_counts(coarse.open.setdefault(vhost, {}), names)
        fine.advance(now_ms)
        if now_ms >= coarse.start_ms + COARSE_MS:
            coarse.advance(now_ms)
            oldest_ms = coarse.oldest_kept_ms(now_ms)
            self.trends = {
                key: trend for key, trend in self.trends.items() if trend.last_ms >= oldest_ms
            }
            vars(self).pop("_name_counts", None)
