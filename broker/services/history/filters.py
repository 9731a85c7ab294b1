"""Matches task history rows and block summaries against a search filter."""

from collections.abc import Callable
from functools import cache, cached_property, partial

from broker.services.history.blocks import (
    Kind,
    Summary,
    fingerprint,
    kind_of,
    root_checksums,
    unpack_roots,
)
from broker.services.history.summaries import InternedKinds
from broker.tasks.model.failure_causes import (
    cause_of,
    mask_random_ids,
    plain_cause_of,
    without_statuses,
)
from broker.tasks.model.search_words import ADDRESS, searchable_text, words_of
from broker.text.hashed_text import HashedSearch, decode_hashed_text
from broker.text.phrases import Phrase
from broker.wire.task_ends import STOPPED, TaskEnd, is_derived_id, is_rerun
from broker.wire.tasks import EndedTask, TaskFilter, matches_task_name


def _matches_kind(searched_vhost: str, wanted: TaskFilter, kind: Kind) -> bool:
    vhost, queue, task, state, error = kind
    return (
        vhost == searched_vhost
        and wanted.queue in ("", queue)
        and (not wanted.states or state in wanted.states)
        and wanted.error.rpartition(".")[2].lower() in ("", error.lower())
        and (not wanted.task or matches_task_name(task, wanted.task))
    )


class RootFilter:
    """Matches block summaries against `TaskFilter.root_ids`."""

    def __init__(self, wanted: TaskFilter) -> None:
        self.ids = frozenset(wanted.root_ids)
        self._checksums = root_checksums(self.ids)
        self._random = [fingerprint(id.encode()) for id in self.ids if not is_derived_id(id)]
        self._only_stopped = bool(wanted.states) and set(wanted.states) <= set(STOPPED)

    @cached_property
    def _all_prints(self) -> list[bytes]:
        return [fingerprint(id.encode()) for id in self.ids]

    def unindexed(self, summary: Summary) -> list[bytes]:
        """Return the fingerprints of the roots that a block's index does not cover."""
        return self._all_prints if summary.roots is None else self._random

    def _index(self, summary: Summary) -> bytes:
        return (summary.stopped_roots if self._only_stopped else summary.roots) or b""

    def units(self, summary: Summary) -> int:
        """Return the cost of `may_match_block` in units of search work."""
        return len(self._index(summary)) // 100 + 3 * len(self.unindexed(summary))

    def may_match_block(self, summary: Summary, has: Callable[[bytes], bool]) -> bool:
        if (index := self._index(summary)) and not self._checksums.isdisjoint(unpack_roots(index)):
            return True
        return any(map(has, self.unindexed(summary)))


class RowFilter:
    """A `TaskFilter` prepared for matching the history rows and blocks of one virtual host."""

    def __init__(self, vhost: str, wanted: TaskFilter, oldest_ms: int) -> None:
        """Prepare the filter.

        Runs before `oldest_ms` never match. They have expired, but blocks may still contain them.
        """
        self._wanted = wanted
        self.since_ms = max(wanted.since_ms, oldest_ms)
        self.until_ms = wanted.until_ms or 1 << 63
        self._text = wanted.text.strip()
        self._words = frozenset(words_of(self._text))
        ids = (wanted.task_id, wanted.root_id, wanted.group_id, wanted.parent_id, wanted.leads_to)
        self.encoded_id = next(filter(None, ids), "").encode()  #: every matching record has it
        names = (wanted.worker, wanted.key, *ids)
        has_plain_cause = mask_random_ids(wanted.cause) != wanted.cause
        self.roots = RootFilter(wanted) if wanted.root_ids else None
        self.any_of = frozenset(wanted.any_of)
        self._any_prints = [fingerprint(id.encode()) for id in self.any_of]
        self.needs_rows = (
            any(names)
            or bool(self._text or self.roots or self.any_of)
            or has_plain_cause
            or wanted.reruns
        )
        """Whether rows must be decoded, because a block's summary is not enough to apply the
        filter.
        """
        self._prints = [fingerprint(name.encode()) for name in names if name]
        self.needs_prints = bool(
            self._prints or self._text or wanted.cause or self.roots or self.any_of
        )
        self._stored_cause = without_statuses(wanted.cause)
        self._cause_prints = [fingerprint(e.encode()) for e in (wanted.cause, self._stored_cause)]
        self._id_print = fingerprint(self._text.encode())
        self._word_prints = {word: fingerprint(word) for word in self._words}
        self._hashed = {word: HashedSearch([word.decode()]) for word in self._words}
        phrases = [Phrase(each, embedded=True) for each in ADDRESS.findall(self._text)]
        self._addresses = [(each, HashedSearch(each.forms)) for each in phrases]
        self._rejected_kinds: dict[object, set[int]] = {}
        self.matches_kind = cache(partial(_matches_kind, vhost, wanted))

    def may_match_block(self, summary: Summary) -> bool:
        """Return whether a block may contain a matching row, ignoring the time range."""
        has = summary.prints.__contains__ if summary.prints else bool  # unknown: any may occur
        if not all(map(has, self._prints)) or (self._wanted.reruns and not summary.has_reruns):
            return False
        if self.roots and not self.roots.may_match_block(summary, has):
            return False
        if self.any_of and not any(map(has, self._any_prints)):
            return False
        cause = self._stored_cause
        if (
            cause
            and not any(map(has, self._cause_prints))
            and (summary.masks_ids or "#" not in cause)
        ):
            return False
        if self._text and not (self._may_have_words(summary, has) or has(self._id_print)):
            return False
        if isinstance(summary.kinds, InternedKinds):
            return summary.kinds.has_match(self.matches_kind, self._rejected_kinds)
        return any(map(self.matches_kind, summary.kinds))

    def _may_have_words(self, summary: Summary, has: Callable[[bytes], bool]) -> bool:
        def has_hash(hashed: bytes) -> bool:
            return has(fingerprint(hashed))

        return bool(self._words) and all(
            has(plain) or any(self._hashed[word].may_be_in(s, has_hash) for s in summary.salts)
            for word, plain in self._word_prints.items()
        )

    def matches_cause(self, cause: str) -> bool:
        return self._wanted.cause in ("", cause) or self._wanted.cause == without_statuses(cause)

    def matches(self, row: EndedTask) -> bool:
        """Return whether a row matches the filter."""
        end, wanted = row.end, self._wanted
        if not self.since_ms <= row.ended_ms < self.until_ms or not self.matches_kind(kind_of(row)):
            return False
        if wanted.cause and not ((end.error or end.message) and self._has_cause(row)):
            return False
        return not self.needs_rows or (
            wanted.task_id in ("", end.task_id)
            and (not wanted.reruns or is_rerun(end))
            and wanted.worker in ("", end.worker)
            and wanted.key in ("", end.key)
            and wanted.root_id in ("", end.root_id, end.task_id)
            and (not self.roots or (end.root_id or end.task_id) in self.roots.ids)
            and wanted.group_id in ("", end.group_id)
            and wanted.parent_id in ("", end.parent_id)
            and (
                wanted.leads_to in ("", end.group_id)
                or any(wanted.leads_to in each.ids for each in end.followers)
            )
            and (not self.any_of or self._has_any(end))
            and (not self._text or self._has_text(row))
        )

    def _has_any(self, end: TaskEnd) -> bool:
        later = (id for each in end.followers for id in each.ids)
        return not self.any_of.isdisjoint(filter(None, (end.task_id, end.group_id, *later)))

    def _has_cause(self, row: EndedTask) -> bool:
        wanted, plain = self._wanted.cause, plain_cause_of(row.end)
        if wanted in (plain, mask_random_ids(plain)):
            return True
        return wanted != self._stored_cause and wanted == cause_of(row.end)

    def _has_text(self, row: EndedTask) -> bool:
        end = row.end
        if self._text in (end.task_id, end.parent_id, end.root_id, end.group_id):
            return True
        return self._has_words(end) and self._has_addresses(end)

    def _has_addresses(self, end: TaskEnd) -> bool:
        """Match each address whole, because its words may belong to other people's addresses."""
        return all(
            phrase.is_in(searchable_text(end))
            or (
                isinstance(end.kept, bytes)
                and phrase.is_in(hashed.reveal(decode_hashed_text(end.kept)))
            )
            for phrase, hashed in self._addresses
        )

    def _has_words(self, end: TaskEnd) -> bool:
        missing = self._words.difference(words_of(searchable_text(end)))
        if not (missing and isinstance(end.kept, bytes)):
            return bool(self._words) and not missing
        text = decode_hashed_text(end.kept)
        return all(
            self._hashed[word].may_be_in(text.salt, text.hashes.__contains__)
            and word in words_of(self._hashed[word].reveal(text))
            for word in missing
        )
