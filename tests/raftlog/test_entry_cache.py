"""Tests for the memory use and eviction order of `EntryCache`."""

import gc
import tracemalloc

import pytest

from raftlog.entry_cache import EntryCache
from raftlog.messages import Entry, EntryKind

BYTES_MAX = 1 << 20
GROUPS = 8


def fill(cache: EntryCache, count: int, size: int) -> None:
    for number in range(count):
        cache.add(number % GROUPS, Entry(1000 + number // GROUPS, 1, EntryKind.NORMAL, bytes(size)))


@pytest.mark.parametrize("size", [20, 60, 200, 1000])
def test_full_cache_stays_within_memory_limit(size: int) -> None:
    tracemalloc.start()
    try:
        cache = EntryCache(BYTES_MAX)
        fill(cache, 20_000, size)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.7 * BYTES_MAX < taken <= BYTES_MAX


def test_cached_entries_add_no_garbage_collector_load() -> None:
    cache = EntryCache(BYTES_MAX)
    gc.disable()
    try:
        before = gc.get_count()[0]
        fill(cache, 3000, 20)
        assert gc.get_count()[0] - before < 100
    finally:
        gc.enable()


def test_oldest_entries_across_groups_are_evicted_first() -> None:
    cache = EntryCache(BYTES_MAX)
    fill(cache, 11, BYTES_MAX // 9)
    kept = [list(cache.group_entries(group)) for group in range(GROUPS)]
    assert kept == [[1001]] * 3 + [[1000]] * 5
