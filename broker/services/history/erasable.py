"""Searches a shard for the runs and last errors that an erasure would delete.

A history search finds words by their fingerprints, which do not cover tracebacks and stored
messages. An erasure must not miss those, so a search for text reads every block instead.
"""

import zlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.core.shard.shard import Shard
from broker.protocol import ProtocolError, decode_content, headers_of
from broker.services.history.blocks import (
    BLOCK_ROWS,
    decode_open_rows,
    decode_rows,
    row_numbers,
    unpack_rows,
)
from broker.services.history.erasure import recent_counts
from broker.services.history.filters import RowFilter
from broker.services.history.history import Row
from broker.services.history.machine import TaskMachine
from broker.services.history.search import NEWEST, UNITS_MAX
from broker.services.history.statistics import ByName
from broker.services.history.summaries import SummaryCache, block_of
from broker.tasks.model.expected_errors import as_failure
from broker.tasks.model.hidden_arguments import may_lack_arguments
from broker.tasks.model.search_words import searchable_text
from broker.text.encoded_bodies import Searchable, searchable_body
from broker.text.hashed_text import HashedSearch, HashedText, decode_hashed_text
from broker.text.phrases import Phrase
from broker.wire.erasure import Erasable, ErasableQuestion, ErasableStep, Unsearched
from broker.wire.task_counts import decode_pages, unpack_page
from broker.wire.task_ends import FAILED, NAME_MAX, EndState, ResultPlace, TaskEnd, result_place_of
from broker.wire.tasks import COARSE_MS, EndedTask

PAGES_PER_STEP: Final = 2
STEP_BYTES: Final = 1 << 20
"""Size of the decompressed messages at which a step ends, even within a block."""


class _Message(NamedTuple):
    """The stored message of a failed run."""

    headers: str
    body: Searchable


class ErasableSearch:
    """Executes one search step in a shard that this node leads."""

    def __init__(self, shard: Shard, question: ErasableQuestion) -> None:
        self._shard, self._machine, self._question = shard, shard.machine[TaskMachine], question
        text = question.filter.text.strip()
        self._phrase = Phrase(text, embedded=question.embedded) if text else None
        self._whole = Phrase(text) if text and question.embedded else None
        self._hashed = HashedSearch(self._phrase.forms if self._phrase else ())
        # Expired runs are included, because blocks may still contain them.
        self._filter = RowFilter(question.vhost, replace(question.filter, text=""), 0)

    def runs(self, summaries: SummaryCache) -> ErasableStep:
        """Return the next batch of matching runs, newest first."""
        history, found, units = self._machine.history, list[Erasable](), 0
        truncated, unsearched, size = Counter[str](), Unsearched(), 0
        lowest = history.first_since(self._filter.since_ms)
        before = min(self._question.before, history.next)
        while before > lowest and units < UNITS_MAX and size < STEP_BYTES:
            if before > history.first:
                first = max(history.first, before - BLOCK_ROWS)
                opened = history.rows[first - history.first : before - history.first]
                rows = list(
                    zip(range(first, before), decode_open_rows(opened), opened, strict=True)
                )
            else:
                at = bisect_left(history.firsts, before) - 1
                first = history.firsts[at]
                rows, cost = self._candidates_in_block(at, summaries)
                units += cost
            for number, row, (*_, record) in reversed(rows):
                if number >= before or not self._filter.matches(row):
                    continue
                end, place = row.end, result_place_of(record)
                message = _stored_message(end) if self._phrase else None
                if not self._phrase or self._has(end, self._phrase, message):
                    found.append(replace(self._erasable(row, number, message), result=place))
                else:
                    if may_lack_arguments(end):
                        truncated[end.task] += 1
                    if message and not message.body.is_whole:
                        unsearched.messages[end.task] = unsearched.messages.get(end.task, 0) + 1
                    if place is ResultPlace.UNREADABLE:
                        unsearched.results.append((end.task, end.task_id))
                if message and (size := size + len(message.body.data)) >= STEP_BYTES:
                    first = number
                    break
            units += 5 * len(rows)
            before = first
        return ErasableStep(
            found,
            before if before > lowest else 0,
            max(0, before - lowest),
            self._question.embedded,
            dict(truncated),
            unsearched,
        )

    def _candidates_in_block(
        self, at: int, summaries: SummaryCache
    ) -> tuple[list[tuple[int, EndedTask, Row]], int]:
        """Return a block's numbered rows, or [] if none can match, and the units of work spent."""
        history = self._machine.history
        id = history.ids[at]
        summary = summaries.known.get(id)
        if history.oldest_ms[at] >= self._filter.until_ms or (
            summary is not None and not self._filter.may_match_block(summary)
        ):
            return [], 3
        block = block_of(self._shard, id)
        if not self._filter.may_match_block(summary := summaries.add(id, block)):
            return [], 100 + len(block.summary) // 100
        data = zlib.decompress(block.value)
        may_match = (
            self._phrase is None
            or summary.has_truncated
            or self._phrase.may_be_in(data)
            or any(self._hashed.may_be_in(salt, data.__contains__) for salt in summary.salts)
        )
        cost = 100 + len(data) // 100
        if not may_match:
            return [], cost
        rows = zip(row_numbers(block), decode_rows(data), unpack_rows(data), strict=True)
        return list(rows), cost

    def last_errors(self) -> ErasableStep:
        """Return the next batch of matching last errors: those in memory, then the newest pages.

        A last error outlives its run in the history, so it is matched by its own fields. It has no
        queue, worker or key, and does not match a filter on those.
        """
        numbers, vhost, before = self._machine.numbers, self._question.vhost, self._question.before
        rows: list[EndedTask] = []
        if before == NEWEST:
            rows += self._failures_in(recent_counts(numbers, vhost))
            known = {(row.end.task, row.ended_ms) for row in rows}
            rows += [
                self._failure(name, "", trend.failed_ms, trend.error, trend.message)
                for (of, name), trend in numbers.trends.items()
                if of == vhost and trend.message and (name, trend.failed_ms) not in known
            ]
        # Page times are multiples of 10 s, so the last digit can tell the two resolutions apart.
        pages = sorted(
            (position, page.id)
            for slices in (numbers.fine, numbers.coarse)
            for page in slices.pages
            if (position := page.first_ms + 1 + (slices.step_ms == COARSE_MS)) < before
        )
        for _, id in pages[-PAGES_PER_STEP:]:
            if page := decode_pages(self._shard.read_value_command(id, cache=False).value).get(
                vhost
            ):
                rows += self._failures_in(counts for _, counts in unpack_page(page))
        states = self._question.filter.states
        wanted = replace(self._question.filter, text="", states=())
        self._filter = RowFilter(vhost, wanted, 0)
        is_wanted = not states or set(FAILED) <= set(states)  # the exact state is not stored
        found = [self._erasable(row) for row in rows if is_wanted and self._matches(row)]
        before = pages[-PAGES_PER_STEP][0] if len(pages) > PAGES_PER_STEP else 0
        return ErasableStep(found, before, embedded=self._question.embedded)

    def _failures_in(self, slices: Iterable[ByName]) -> Iterator[EndedTask]:
        for counts in slices:
            for name, each in counts.items():
                if each.message:
                    yield self._failure(
                        name, each.failed_id, each.failed_ms, each.error, each.message
                    )

    def _failure(self, task: str, id: str, failed_ms: int, error: str, message: str) -> EndedTask:
        end = TaskEnd(task, id, EndState.FAILURE, error=error, message=message)
        return EndedTask(failed_ms, self._question.vhost, "", end)

    def _matches(self, row: EndedTask) -> bool:
        return self._filter.matches(row) and (not self._phrase or self._has(row.end, self._phrase))

    def _has(self, end: TaskEnd, phrase: Phrase, message: _Message | None = None) -> bool:
        if _has_plain(end, phrase, message):
            return True
        if not isinstance(end.kept, bytes):
            return False
        text = decode_hashed_text(end.kept)
        if text.whole and self._has_hashed(decode_hashed_text(text.whole), phrase):
            return True
        return self._has_hashed(text, phrase)

    def _has_hashed(self, text: HashedText, phrase: Phrase) -> bool:
        return self._hashed.may_be_in(text.salt, text.hashes.__contains__) and phrase.is_in(
            self._hashed.reveal(text, with_generated=phrase.is_generated)
        )

    def _erasable(
        self, row: EndedTask, number: int = 0, message: _Message | None = None
    ) -> Erasable:
        end = as_failure(row.end)  # erased like one, by clients of every version
        kept = end.kept_message
        headers = headers_of(kept.payload) if kept and len(end.task_id) == NAME_MAX else {}
        long_id = str(headers.get("id", ""))
        shard = self._shard.number
        return Erasable(
            shard,
            end.task_id,
            end.task,
            row.ended_ms,
            end.state,
            row.queue,
            number,
            long_id,
            is_embedded=self._whole is not None and not self._has(end, self._whole, message),
        )


def _stored_message(end: TaskEnd) -> _Message | None:
    if (kept := end.kept_message) is None:
        return None
    try:
        content = decode_content(kept.payload)
    except ProtocolError:
        return _Message("", Searchable(kept.payload, True))
    body = searchable_body(content.properties, content.headers, content.body)
    return _Message(str(content.headers), body)


def _has_plain(end: TaskEnd, phrase: Phrase, message: _Message | None) -> bool:
    ids = f"{end.task_id} {end.parent_id} {end.root_id} {end.group_id}"
    if phrase.is_in(f"{searchable_text(end)} {ids} {end.traceback}"):
        return True
    if message is None:
        return False
    return phrase.is_in(message.headers) or phrase.is_in_serialized(message.body.data)
