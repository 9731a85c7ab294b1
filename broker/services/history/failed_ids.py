"""The IDs of the failed tasks in the histories of all shards, as known to one node.

A task can run again in any queue, and a node need not have a replica of every shard, so the IDs
are fetched from the shards' leaders. Only checksums are kept. A collision, or an ID whose failure
has been deleted since, merely retains a run that is not needed.
"""

import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import OnAnswer
from broker.core.shard.contract import Refusal
from broker.core.shard.shard import Shard
from broker.core.structures.sorted_ids import SortedIds
from broker.services.history import blocks
from broker.services.history.machine import TaskMachine
from broker.services.history.search import UNITS_MAX
from broker.services.history.summaries import block_of
from broker.wire.plans import Query, make_query
from broker.wire.task_ends import FAILED, FINAL_STATES, is_rerun
from broker.wire.tasks import EndedTask

FAILED_IDS: Final = "task.failed"
"""The kind of the query."""
STALE_MAX: Final = 100_000
"""Number of IDs beyond twice the initial count at which all are fetched again to drop old ones."""


class FailedIdsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A query for the failures in a shard's history, oldest first."""

    first: int  #: the row number at which to start


class FoundIds(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `FailedIdsQuestion`."""

    checksums: list[int]
    next: int  #: the `first` of the next query
    is_complete: bool


def _checksum(vhost: str, task_id: str) -> int:
    return zlib.crc32(f"{vhost} {task_id}".encode())


def read_failed_ids(shard: Shard, question: FailedIdsQuestion) -> FoundIds:
    """Read the next failures of a shard's history, for a few milliseconds."""
    history, found, units = shard.machine[TaskMachine].history, list[int](), 0
    # Row numbers start again in a shard that has been recovered without its data.
    first = max(question.first if question.first <= history.next else 0, history.lowest)
    while first < history.next and units < UNITS_MAX:
        if first >= history.first:
            start = first - history.first
            rows = blocks.decode_open_rows(history.rows[start : start + blocks.BLOCK_ROWS])
            first += len(rows)
        else:
            at = bisect_right(history.firsts, first) - 1
            rows, cost = _rows_with_failures(shard, at)
            first, units = history.first_of(at + 1), units + cost
        found += [_checksum(row.vhost, row.end.task_id) for row in rows if row.end.state in FAILED]
        units += 2 * len(rows)
    return FoundIds(found, first, first == history.next)


def _rows_with_failures(shard: Shard, at: int) -> tuple[list[EndedTask], int]:
    """Return rows that include all failures of a block, and the units of work that this took."""
    history = shard.machine[TaskMachine].history
    if (marks := history.marks_of(at)) == b"":
        return [], 2
    block = block_of(shard, history.ids[at])
    if not blocks.decode_summary(block.summary).causes:
        return [], 100
    return [row for _, row in blocks.numbered_rows(block, marks)], 500


class FailedIds:
    """Fetches the IDs in rounds, each of which covers the failures recorded before it started."""

    send_query: Callable[[Query, OnAnswer], object]

    def __init__(self, cluster: Cluster, on_round_complete: Callable[[], None]) -> None:
        self._on_round_complete = on_round_complete
        self._shards = range(1, cluster.config.shards)
        self._waiting: set[int] = set()  #: the shards that the current round still needs
        self._refused: set[int] = set()
        self._sealed: dict[int, int] = {}  #: the value of `known_before` after the current round
        self._clear()

    def _clear(self) -> None:
        self._checksums = SortedIds()
        self._cursors = dict.fromkeys(self._shards, 0)
        self._count_max = 0  #: 0 until the first round is complete
        self.known_before: dict[int, int] = {}
        """By shard, the row number below which every earlier failure in the cluster is known."""

    @property
    def is_empty(self) -> bool:
        return not self._checksums

    def retained_offsets(self, rows: Iterable[EndedTask]) -> list[int]:
        """Return the positions of the final runs of failed tasks and of their retries."""
        known = self._checksums
        return [
            offset
            for offset, row in enumerate(rows)
            if (
                _checksum(row.vhost, row.end.task_id) in known
                or (is_rerun(row.end) and _checksum(row.vhost, row.end.parent_id) in known)
            )
            and row.end.state in FINAL_STATES
        ]

    def refresh(self, shards: Sequence[Shard]) -> None:
        """Start a round for the current blocks of these shards, or continue an interrupted one."""
        asked, self._refused = self._refused, set()
        sealed = {each.number: each.machine[TaskMachine].history.first for each in shards}
        if not self._waiting and not sealed.items() <= self.known_before.items():
            if len(self._checksums) > self._count_max:
                self._clear()
            self._sealed, self._waiting, asked = sealed, set(self._shards), set(self._shards)
        for number in sorted(asked):
            self._ask(number)

    def _ask(self, number: int) -> None:
        query = make_query(number, FAILED_IDS, FailedIdsQuestion(self._cursors[number]))
        self.send_query(query, partial(self._on_response, number))

    def _on_response(self, number: int, response: msgspec.Raw | Refusal) -> None:
        if isinstance(response, Refusal):
            self._refused.add(number)
            return
        found = msgspec.msgpack.decode(response, type=FoundIds)
        for checksum in found.checksums:
            self._checksums.add(checksum)
        self._cursors[number] = found.next
        if not found.is_complete:
            self._ask(number)
            return
        self._waiting.remove(number)
        if not self._waiting:
            self.known_before |= self._sealed
            self._count_max = self._count_max or 2 * len(self._checksums) + STALE_MAX
            self._on_round_complete()
