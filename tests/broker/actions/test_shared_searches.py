"""Tests for sharing the results of slow searches."""

from itertools import count

import pytest

from broker.actions import shared_searches
from broker.actions.shared_searches import SharedSearches
from tests.support.cluster import eventually


def test_fast_search_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_searches, "SLOW_S", 60)
    searches, search = SharedSearches[int](), count().__next__
    assert [searches.get("a", search) for _ in range(2)] == [0, 1]


def test_slow_searches_are_shared_up_to_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {"SLOW_S": 0, "KEPT_FACTOR": 1e12, "SEARCHES_MAX": 2}
    for name, value in limits.items():
        monkeypatch.setattr(shared_searches, name, value)
    searches, search = SharedSearches[int](), count().__next__
    assert [searches.get(query, search) for query in "abcabc"] == [0, 1, 2, 0, 1, 3]


def test_shared_result_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"SLOW_S": 0, "KEPT_FACTOR": 1e12, "KEPT_MAX_S": 0.05}.items():
        monkeypatch.setattr(shared_searches, name, value)
    searches, search = SharedSearches[int](), count().__next__
    eventually(lambda: searches.get("a", search) > 0, 10, "the result to expire")


def test_failed_search_is_repeated() -> None:
    searches = SharedSearches[int]()
    with pytest.raises(ZeroDivisionError):
        searches.get("a", lambda: 1 // 0)
    assert searches.get("a", lambda: 7) == 7
