"""Tests for cache inspection on three engines: copy holders, waiters and counters."""

from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code
from broker.services.cache.metrics import CacheCounts
from broker.services.cache.routes import COUNTED_MAX
from broker.services.cache.service import CacheService
from broker.services.cache.sharers import Sharer
from broker.services.cache.totals import CacheTotals, totals
from broker.services.cache.views import SHOWN_MAX
from broker.wire.cache import CachedView, CacheView, DirectoryView, KeyState
from tests.broker.services.cache.cache_cluster import (
    TICK_MS,
    TTL_MS,
    CacheCluster,
    Reader,
    own,
    two,
)
from tests.broker.three_nodes import service_of


def show(reader: Reader, key: str = "k") -> CachedView | None:
    told = reader.ask(p.ShowCached(reader.next(), "c", key))
    return None if told is None else msgspec.convert(told, CachedView)


def count(reader: Reader, *of: str) -> list[CacheView]:
    return msgspec.convert(reader.ask(p.CountCaches(reader.next(), *of)), list[CacheView])


def total(reader: Reader) -> CacheTotals:
    told = reader.ask(p.Inspect(reader.next(), "caches"))
    return totals(msgspec.convert(told, list[DirectoryView]))


def test_key_view_lists_sharers_and_waiters() -> None:
    cluster = CacheCluster()
    ann = cluster.reader("n1", client={"hostname": "web-1", "pid": "7"})
    bob, cid = cluster.reader("n2"), cluster.reader("n3")
    assert show(ann) is None
    assert bob.put(b"seven b", ttl_ms=60_000) is not None
    ann.read()
    seen = show(cid)
    assert seen is not None
    assert (seen.size, seen.number, seen.state, seen.waiting) == (7, None, "quiet", 0)
    assert 59_000 < seen.ttl_ms <= 60_000
    assert seen.node == cluster.leader_of(1)
    assert {each.by.session for each in seen.sharers} == {ann.session, bob.session}
    (hers,) = [each for each in seen.sharers if each.by.session == ann.session]
    assert (hers.by.node, hers.by.host, hers.by.pid) == ("n1", "web-1", "7")
    assert 0 < hers.lives_ms <= TTL_MS + TTL_MS // 100 + 1
    assert cid.put(5) is None
    assert bob.read() is None
    assert bob.read() is None  # a repeated read
    cluster.run(4)
    seen = show(ann)
    assert seen is not None
    assert seen.state == "clearing"
    assert {each.by.session for each in seen.sharers} == {ann.session, bob.session}
    assert seen.state_ms == 4 * TICK_MS
    assert [(each.by.session, each.writes) for each in seen.waiters] == [
        (cid.session, True),
        (bob.session, False),
    ]
    ann.acknowledge()
    seen = show(ann)
    assert seen is not None
    assert [each.by.session for each in seen.sharers] == [bob.session]  # only bob is still awaited
    bob.acknowledge()
    seen = show(ann)
    assert seen is not None
    assert (seen.number, seen.state, seen.waiting, seen.ttl_ms) == (5, "quiet", 0, -1)


def test_key_view_shows_owner_and_remaining_lease() -> None:
    cluster, ann, bob = two()
    assert own(ann)[0] is True
    seen = show(bob)
    assert seen is not None
    assert seen.owner is not None
    assert (seen.version, seen.owner.by.session) == (0, ann.session)
    assert seen.owner.lives_ms > 0
    bob.read()
    seen = show(bob)
    assert seen is not None
    assert (seen.state, seen.waiting) == ("recalling", 1)
    cluster.run(TTL_MS // TICK_MS + 10)
    seen = show(bob)
    assert seen is not None
    assert (seen.owner, seen.state, seen.shared) == (None, "quiet", 1)


@pytest.mark.slow
def test_keys_are_counted_by_cache_and_prefix() -> None:
    _, ann, _ = two()
    for key in ("a1", "a2", "b1"):
        ann.put(b"x", key)
    ann.ask(p.PutCached(ann.next(), "d", "a1", 1))
    assert count(ann) == [CacheView(cache="c", keys=3), CacheView(cache="d", keys=1)]
    assert count(ann, "c", "a") == [CacheView(cache="c", keys=2)]
    assert count(ann, "e") == [CacheView(cache="e", keys=0)]
    for at in range(COUNTED_MAX):
        ann.send(p.PutCached(ann.next(), "c", f"a-{at}", 1))
    assert count(ann, "c", "a-") == [CacheView(cache="c", keys=COUNTED_MAX)]
    assert count(ann, "c", "a") == [CacheView(cache="c", keys=COUNTED_MAX, cut=True)]
    assert count(ann)[0] == CacheView(cache="c", keys=COUNTED_MAX + 3)
    for wrong, field in ((("",), "the cache name"), (("c", "x" * 600), "prefix")):
        assert ann.ask(p.CountCaches(ann.next(), *wrong)) is None
        code, text = ann.last_rejection()
        assert (code, text.startswith(field)) == (Code.INVALID_ARGUMENT, True)


def test_key_view_truncates_long_sharer_list_but_reports_total() -> None:
    cluster, _, bob = two()
    other_readers = [cluster.reader("n3") for _ in range(3)]
    for reader in other_readers:
        reader.read()
    led = cluster.leader_replica(1)
    service = service_of(cluster.engines[cluster.leader_of(1)], CacheService)
    copies = service._directory(led).copies
    for session in range(1 << 40, (1 << 40) + SHOWN_MAX):  # unregistered sessions
        copies.record(Sharer(session, 1000, cleared=True), b"/\0c\0k", 10)
    seen = show(bob)
    assert seen is not None
    assert (seen.shared, len(seen.sharers)) == (SHOWN_MAX + 3, SHOWN_MAX)
    assert (seen.sharers[-1].by.node, seen.sharers[-1].lives_ms) == ("", 0)


def test_leaders_count_invalidations_and_lease_lapses() -> None:
    cluster, ann, bob = two()
    bob.put(b"x")
    ann.read()
    told = total(ann)
    assert (told.nodes, told.reads, told.writes) == (3, 1, 1)
    assert (told.copies, told.sessions, told.invalidations) == (2, 2, 0)
    assert bob.put(b"y") is None
    cluster.run(3)
    ann.acknowledge()
    told = total(bob)
    assert (told.invalidations, told.heeded, told.lapses, told.copies) == (1, 1, 0, 1)
    ann.read()
    assert bob.put(b"z") is None
    write = bob.seq
    cluster.run_until(lambda: bob.answer(write) is not None)
    told = total(bob)
    assert (told.invalidations, told.heeded, told.lapses) == (2, 1, 1)
    counts = cluster.engines[cluster.leader_of(1)].counters.of(CacheCounts)
    rounds = counts.rounds[KeyState.CLEARING]
    assert sum(rounds.within) == 2
    assert 3 * TICK_MS + TTL_MS // 2 < rounds.sum_ms < 3 * TICK_MS + 2 * TTL_MS
    turns: dict[Any, int] = {pair: number for pair, number in counts.turns.items() if number}
    assert turns == {
        (KeyState.QUIET, KeyState.WRITING): 1,
        (KeyState.QUIET, KeyState.CLEARING): 2,
        (KeyState.CLEARING, KeyState.WRITING): 2,
        (KeyState.WRITING, KeyState.QUIET): 3,
    }


def test_client_reports_are_summed_and_invalid_entries_ignored() -> None:
    _, ann, bob = two()
    ann.send(p.TellCopies(ann.next(), {"hits": 5, "gone.evict": 1, "nonsense": 1, "misses": -7}))
    bob.send(p.TellCopies(bob.next(), {"hits": 2}))
    ann.three_nodes.settle()
    assert isinstance(ann.answers[ann.seq], p.Confirmed)
    assert total(ann).clients == {"hits": 7, "gone.evict": 1}


def test_key_list_is_limited_to_cache_and_prefix() -> None:
    _, ann, _ = two()
    for cache, key in ("c", "a1"), ("c", "a2"), ("c", "b"), ("ca", "a3"):
        ann.ask(p.PutCached(ann.next(), cache, key, 1))
    assert ann.ask(p.ListCached(ann.next(), "c"))[0] == ["a1", "a2", "b"]
    assert ann.ask(p.ListCached(ann.next(), "c", "a", "a1"))[0] == ["a2"]
    assert ann.ask(p.ListCached(ann.next(), "c", "", "x" * 600)) is None
    assert ann.last_rejection()[0] == Code.INVALID_ARGUMENT
