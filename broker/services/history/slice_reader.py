"""A single step of reading a shard's task statistics, from the newest slices backward."""

from bisect import bisect_left
from typing import Final

import msgspec

from broker.core.shard.shard import Shard
from broker.services.history.machine import TaskMachine
from broker.services.history.maintenance import PAGE_BYTES, page_for
from broker.services.history.rollups import Rollups, read_page
from broker.services.history.search import ANSWER_BYTES, NEWEST
from broker.wire.task_counts import pack_page, split_page, without_messages

PAGES_MAX: Final = 24
"""Maximum number of pages per step. A step also ends after reading about `ANSWER_BYTES`."""


class NumbersQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `CountTasks`."""

    vhost: str
    step_ms: int
    since_ms: int
    before_ms: int  #: only slices that start earlier; `NEWEST` also includes the open slices
    merge_ms: int = 0
    until_ms: int = 0
    sees_content: bool = True  #: see `Caller`


class SliceReader:
    """Executes one step of `CountTasks` in a shard that this node leads."""

    def __init__(
        self,
        shard: Shard,
        question: NumbersQuestion,
        now_ms: int,
        rollups: Rollups | None,
    ) -> None:
        """Prepare the step.

        Args:
            shard: The shard to read.
            question: The query.
            now_ms: The cluster's Unix time.
            rollups: The shard's rollups. None unless this node is its leader.
        """
        self._shard, self._question = shard, question
        self._rollups = {
            tier.length_ms: pages
            for tier, pages in (rollups.pages.items() if rollups and question.merge_ms else ())
            if tier.slice_ms == question.step_ms and question.merge_ms % tier.length_ms == 0
        }
        self._numbers = shard.machine[TaskMachine].numbers
        self._slices = self._numbers.of_step(question.step_ms)
        self._since_ms = max(question.since_ms, self._slices.oldest_kept_ms(now_ms))
        self._before_ms = question.before_ms
        self._found: list[bytes] = []
        self._size = 0

    def read(self) -> tuple[list[bytes], int]:
        """Return pages of statistics, and the next step's `before_ms`, or 0 at the end."""
        if self._before_ms == NEWEST:
            self._read_open()
        for _ in range(PAGES_MAX):
            if self._before_ms > self._since_ms and not self._read_rollup():
                cut_ms = self._end_of_next_rollup()
                if not self._read_closed(max(cut_ms, self._since_ms)):
                    self._read_page(cut_ms)
            if self._size >= ANSWER_BYTES:
                break
        pages = self._found
        if not self._question.sees_content:
            pages = list(map(without_messages, pages))
        return pages, self._before_ms if self._before_ms > self._since_ms else 0

    def _read_open(self) -> None:
        slices, fine, vhost = self._slices, self._numbers.fine, self._question.vhost
        self._before_ms = slices.start_ms
        # The open 10-second slice belongs to the open 5-minute slice.
        opened = [fine] if slices is fine else [slices, fine]
        encoded = [
            msgspec.msgpack.encode(each.open[vhost]) for each in opened if vhost in each.open
        ]
        if encoded and slices.start_ms >= self._since_ms:
            self._found.append(pack_page((slices.start_ms, each) for each in encoded))
            self._size += sum(map(len, encoded))

    def _rollup(self, end_ms: int, length_ms: int) -> dict[str, bytes] | None:
        """Return the rollup that ends at `end_ms`, if it exists and is within the period."""
        if end_ms - length_ms < self._since_ms or 0 < self._question.until_ms < end_ms:
            return None
        return self._rollups[length_ms].get(end_ms - length_ms)

    def _end_of_next_rollup(self) -> int:
        """Return the next interval boundary before the cursor at which a rollup ends, or 0."""
        ends = (((self._before_ms - 1) // length * length, length) for length in self._rollups)
        return max((at for at, length in ends if self._rollup(at, length) is not None), default=0)

    def _read_rollup(self) -> bool:
        """Read the longest rollup that ends at the cursor, and return whether there is one."""
        for length_ms in self._rollups:
            if (rollup := self._rollup(self._before_ms, length_ms)) is not None:
                if page := rollup.get(self._question.vhost):
                    self._found.append(page)
                    self._size += len(page)
                self._before_ms -= length_ms
                return True
        return False

    def _read_closed(self, since_ms: int) -> bool:
        """Pack the next slices that are still in memory, and return whether there are any."""
        closed, vhost = self._slices.closed, self._question.vhost
        first = end = bisect_left(closed, self._before_ms, key=lambda each: each[0])
        size = 0
        while first and closed[first - 1][0] >= since_ms:
            first -= 1
            size += len(closed[first][1].get(vhost, b""))
            if size >= PAGE_BYTES:
                break
        if first == end:
            return False
        if size:
            self._found.append(page_for(vhost, closed[first:end]))
        has_reached_start = first and closed[first - 1][0] < since_ms
        self._before_ms = since_ms if has_reached_start else closed[first][0]
        self._size += size
        return True

    def _read_page(self, cut_ms: int) -> None:
        """Read the next page from the log, without the slices that start before `cut_ms`."""
        pages, before_ms = self._slices.pages, self._before_ms
        at = bisect_left(pages, before_ms, key=lambda page: page.first_ms)
        if not at or (page := pages[at - 1]).last_ms < max(cut_ms, self._since_ms):
            self._before_ms = cut_ms
            return
        parts = read_page(self._shard, page)
        self._before_ms = max(cut_ms, page.first_ms)
        self._size += sum(map(len, parts.values()))
        if (packed := parts.get(self._question.vhost)) is None:
            return
        if page.first_ms < cut_ms or page.last_ms >= before_ms:
            packed = pack_page(each for each in split_page(packed) if cut_ms <= each[0] < before_ms)
            self._size += PAGE_BYTES
        self._found.append(packed)
