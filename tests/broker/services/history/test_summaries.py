"""Tests for the size limit of the history's index."""

import gc
import tracemalloc

import pytest

from broker.services.history import blocks, search, summaries
from broker.services.history.service import TaskService
from broker.services.history.summaries import SummaryCache
from broker.wire.erasure import Source
from broker.wire.task_ends import EndState, encode_end
from broker.wire.tasks import HistorySeal, TaskFilter
from tests.broker.lock_cluster import service_of
from tests.broker.services.history.erasing import find
from tests.broker.services.history.task_cluster import TaskCluster, end

BLOCKS, ROWS = 30, 20


def block(number: int, words: int = 1, names: int = 1) -> HistorySeal:
    ends = [
        end(f"shop.t{number * n % names}", id=f"{number}-{n}", arguments=words_of(n, words))
        for n in range(50)
    ]
    return blocks.seal_command(1, [(0, "/", "celery", encode_end(each)) for each in ends])


def words_of(number: int, count: int) -> str:
    return " ".join(f"{number}x{n}" for n in range(count))


@pytest.mark.parametrize(("words", "names"), [(30, 1), (1, 1), (1, 100_000)])
def test_memory_of_cache_stays_within_limit(words: int, names: int) -> None:
    sealed = [block(number, words, names) for number in range(300)]
    tracemalloc.start()
    try:
        cache = SummaryCache(200_000)
        for id, each in enumerate(sealed):
            cache.add(id, each)
        gc.collect()
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    own = snapshot.filter_traces([tracemalloc.Filter(True, "*/broker/*")])
    assert 50_000 < sum(each.size for each in own.traces) < 220_000
    assert set(cache.known) == set(range(min(cache.known), 300))
    for id in range(300):
        cache.evict(id)
    assert cache.size == 0


def test_shards_share_the_limit_and_the_largest_cache_shrinks() -> None:
    caches: list[SummaryCache] = []
    caches += [SummaryCache(100_000, lambda: caches) for _ in range(2)]
    for id in range(40):
        caches[0].add(id, block(id, words=30))
    assert caches[0].size > 90_000
    for id in range(3):
        caches[1].add(id, block(id, words=30))
    assert sum(each.size for each in caches) <= 100_000
    assert [bool(each.prints) for each in caches[1].known.values()] == [True] * 3


@pytest.mark.parametrize("limit", [1, 15_000, 50_000])
def test_searches_beyond_limit_are_complete_and_keep_the_cache(monkeypatch, limit: int) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ROWS", ROWS)
    cluster = TaskCluster(history_index_bytes_max=limit)
    ann = cluster.worker()
    for part in range(BLOCKS):
        numbers = range(part * ROWS, (part + 1) * ROWS)
        ends = [end(id=f"id-{n}", arguments=words_of(n, 30)) for n in numbers]
        if part % 10 == 0:
            ends[0].state, ends[0].error, ends[0].message = EndState.FAILURE, "KeyError", "'a'"
        ann.run(ends)
    cluster.run_until(lambda: len(cluster.machine().history.ids) == BLOCKS)
    cache = service_of(cluster.engines[cluster.leader_of(1)], TaskService)._led[1].summaries
    whole = {id for id, each in cache.known.items() if each.prints}
    assert cache.size <= limit and len(whole) < BLOCKS and bool(whole) == (limit > 1)

    read, read_block = [], summaries.block_of
    monkeypatch.setattr(search, "block_of", lambda at, n: read.append(n) or read_block(at, n))
    for wanted in 2 * [TaskFilter(task_id="id-7"), TaskFilter(text="7x29")]:
        read.clear()
        assert [run.task_id for run in ann.tasks.runs(wanted)] == ["id-7"]
        assert whole.isdisjoint(read) and len(read) <= BLOCKS - len(whole) + 2
    assert {id for id, each in cache.known.items() if each.prints} == whole
    read.clear()
    assert [(each.cause, each.count) for each in ann.tasks.failures()] == [("KeyError: 'a'", 3)]
    assert limit < 50_000 or not read
    assert len(list(ann.tasks.runs(TaskFilter(cause="KeyError: 'a'")))) == 3
    assert [each.task_id for each in find(ann, Source.RUNS, task_id="id-7")] == ["id-7"]
    assert cache.size <= limit


def test_large_trim_is_evicted_over_several_ticks(monkeypatch) -> None:
    monkeypatch.setattr(summaries, "EVICTED_MAX", 4)
    shard, cache = TaskCluster().leader_replica(1), SummaryCache(1 << 20)
    for id in range(10):
        cache.add(id, block(id))
    cache.evict_trimmed(shard)
    assert len(cache.known) == 6
    while cache.read_ahead(shard):
        pass
    assert not cache.known and cache.size == 0
