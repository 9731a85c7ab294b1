"""Reads a queued task's Celery headers, and matches them against a `LiveFilter`."""

from functools import cache, partial

from broker.tasks.model.headers import (
    Headers,
    build_run_record,
    listed_task_name,
    retries_in,
    string_in,
)
from broker.tasks.model.mapped_tasks import mapped_task_name
from broker.tasks.model.search_words import searchable_text, words_of
from broker.wire.keys import KEY
from broker.wire.live_tasks import LiveFilter
from broker.wire.task_ends import EndState
from broker.wire.tasks import matches_task_name

_SEARCHED = ("task", "shadow", "argsrepr", "kwargsrepr", KEY)


def describe(headers: Headers) -> tuple[str, str, str]:
    """Return a task's name, its arguments with secrets masked, and its searchable text."""
    end = build_run_record(_plain(headers), EndState.SUCCESS, 0)
    return end.task, end.arguments, searchable_text(end)


def _plain(headers: Headers) -> Headers:
    # Formatting a deeply nested value would exceed the recursion limit.
    return {name: value for name in _SEARCHED if type(value := headers.get(name)) in (str, int)}


class HeaderFilter:
    """A `LiveFilter` prepared for matching many messages. It ignores the `queue` field."""

    def __init__(self, wanted: LiveFilter) -> None:
        self._wanted = wanted
        self._text = wanted.text.strip()
        self._words = frozenset(words_of(self._text))
        self._roots = frozenset(wanted.root_ids)
        self._has_name = cache(partial(_has_name, wanted))
        fields = {KEY: wanted.key, "id": wanted.task_id, "group": wanted.group_id}
        self._equal = [(name, value) for name, value in fields.items() if value]
        self.is_only_key = wanted == LiveFilter(queue=wanted.queue, key=wanted.key)
        """Whether a message's queue and fairness key are enough to apply the filter."""

    def matches(self, headers: Headers) -> bool:
        wanted = self._wanted
        if wanted.is_retry is not None and wanted.is_retry != bool(retries_in(headers)):
            return False
        for name, value in self._equal:
            if string_in(headers, name) != value:
                return False
        if (wanted.task or wanted.exact_task) and not (
            self._has_name(listed_task_name(_plain(headers)))
            or ((mapped := mapped_task_name(headers)) and self._has_name(mapped))
        ):
            return False
        if wanted.root_id and wanted.root_id not in (headers.get("root_id"), headers.get("id")):
            return False
        if self._roots and self._roots.isdisjoint(string_in(headers, e) for e in ("root_id", "id")):
            return False
        return not self._text or self._has_text(headers)

    def _has_text(self, headers: Headers) -> bool:
        if self._text in map(headers.get, ("id", "parent_id", "root_id", "group")):
            return True
        # Masking is slow, so rule out most messages first.
        raw = " ".join(map(str, _plain(headers).values())).lower().encode()
        if not self._words or not all(word in raw for word in self._words):
            return False
        return self._words.issubset(words_of(describe(headers)[2]))


def _has_name(wanted: LiveFilter, name: str) -> bool:
    return wanted.exact_task in ("", name) and (
        not wanted.task or matches_task_name(name, wanted.task)
    )
