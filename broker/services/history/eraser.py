"""Completes a shard's pending erasures by replacing blocks and pages. This runs on the leader.

One replacement is in flight at a time, so an erasure delays other work by a few milliseconds at
most. A block that has nothing left to erase is skipped, which makes it safe for a new leader to
start the oldest pending erasure again.
"""

from bisect import bisect_left
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from broker.core.shard.shard import Shard
from broker.services.history import blocks
from broker.services.history.erasure import PendingErasure, clear_last_errors, failures_to_clear
from broker.services.history.history import ERASED_VHOST, erased_row
from broker.services.history.machine import TaskMachine
from broker.services.history.summaries import block_of
from broker.wire.erasure import ErasureFinish
from broker.wire.task_counts import decode_pages, pack_page, unpack_page
from broker.wire.tasks import HistorySeal, NumbersSeal

_Step = HistorySeal | NumbersSeal | ErasureFinish | None
"""The command that one step proposes, or None if its block or page needs no change."""


class Eraser:
    def __init__(self, shard: Shard) -> None:
        self._shard, self._machine = shard, shard.machine[TaskMachine]
        self._steps: Iterator[_Step] | None = None
        self._is_in_flight = False

    @property
    def has_work(self) -> bool:
        return bool(self._machine.erasures.pending) and not self._is_in_flight

    def step(self) -> None:
        """Examine one block or page, and propose its replacement if it has data to erase."""
        if self._steps is None:
            self._steps = self._steps_of(self._machine.erasures.pending[0])
        command = next(self._steps)
        if isinstance(command, ErasureFinish):
            self._steps = None
        if command is not None:
            self._is_in_flight = True
            self._shard.submit(command)

    def on_applied(self) -> None:
        """Allow the next step, because the last proposed command has been applied."""
        self._is_in_flight = False

    def _steps_of(self, erasure: PendingErasure) -> Iterator[_Step]:
        # The history is trimmed between steps, so blocks and pages are looked up for each step.
        numbers = set(erasure.numbers)
        while numbers:
            yield self._rewrite_block(erasure.vhost, numbers)
        failures = failures_to_clear(erasure.errors)
        times = sorted({failed_ms for _, failed_ms in failures})
        for slices in (self._machine.numbers.fine, self._machine.numbers.coarse):
            for page in list(slices.pages):
                end_ms = page.last_ms + slices.step_ms
                has_failure = bisect_left(times, page.first_ms) < bisect_left(times, end_ms)
                if has_failure and page in slices.pages:
                    yield self._rewrite_page(page.id, erasure.vhost, failures)
        yield ErasureFinish(erasure.id)

    def _rewrite_block(self, vhost: str, numbers: set[int]) -> HistorySeal | None:
        """Erase rows from the block that has the highest of `numbers`, and remove their numbers."""
        history = self._machine.history
        at = history.block_index(max(numbers))
        if at is None:  # it has been trimmed, and so have all lower numbers
            numbers.clear()
            return None
        first, id = history.firsts[at], history.ids[at]
        own = {number for number in numbers if number >= first}
        numbers -= own
        block = block_of(self._shard, id)
        rows = blocks.decode_encoded_rows(block.value)
        offsets = [
            offset
            for offset, number in enumerate(blocks.row_numbers(block))
            if number in own and rows[offset][1] == vhost
        ]
        if not offsets:
            return None
        for offset in offsets:
            rows[offset] = erased_row(rows[offset])
        erased = sum(row[1] == ERASED_VHOST for row in rows)
        new = blocks.seal_command(first, rows)
        return replace(block, summary=new.summary, value=new.value, replaces=id, erased=erased)

    def _rewrite_page(
        self, id: int, vhost: str, failures: set[tuple[str, int]]
    ) -> NumbersSeal | None:
        seal: object = self._shard.read_value_command(id, cache=False)
        assert isinstance(seal, NumbersSeal), id
        pages = decode_pages(seal.value)
        slices = unpack_page(pages[vhost]) if vhost in pages else []
        if not sum(clear_last_errors(counts, failures) for _, counts in slices):
            return None
        encode = msgspec.msgpack.encode
        pages[vhost] = pack_page((start_ms, encode(counts)) for start_ms, counts in slices)
        return replace(seal, value=encode(pages), replaces=id)
