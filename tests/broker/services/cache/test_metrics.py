"""Tests for cache metrics and their totals across nodes."""

from prometheus_client.core import Metric

from broker.services.cache.metrics import CacheCounts, cache_families
from broker.services.cache.totals import totals
from broker.wire.cache import DirectoryView, KeyState
from broker.wire.status import NodeStatus, ShardStatus


def samples(counts: CacheCounts, view: DirectoryView, *shards: ShardStatus) -> dict[str, float]:
    status = NodeStatus(
        version="1",
        node="n1",
        boot=1,
        cluster="test",
        ready=True,
        reason="",
        peers=[],
        shards=list(shards),
        sessions=[],
        queues=[],
        cache=view,
    )
    families: list[Metric] = list(cache_families(counts, status))
    return {
        f"{sample.name.removeprefix('raftmq_cache_')}{list(sample.labels.values())}": sample.value
        for family in families
        for sample in family.samples
    }


def shard(number: int, *, in_service: bool) -> ShardStatus:
    return ShardStatus(
        shard=number,
        role="leader",
        leader="n1",
        term=1,
        commit=1,
        applied=1,
        last=1,
        in_service=in_service,
        cached=10 + number,
    )


def test_key_gauge_covers_only_shards_in_service() -> None:
    view = DirectoryView(node="n1", copies=7, sharers=[3, 9])
    shards = [shard(0, in_service=True), shard(1, in_service=True), shard(2, in_service=False)]
    seen = samples(CacheCounts(), view, *shards)
    assert {name: value for name, value in seen.items() if name.startswith("keys")} == {
        "keys['1']": 11
    }
    assert (seen["copies[]"], seen["sessions[]"]) == (7, 2)


def test_state_transitions_are_exported_even_if_count_is_zero() -> None:
    counts = CacheCounts(reads=5, heeded=2)
    counts.count_transition(KeyState.QUIET, KeyState.CLEARING, 0)
    seen = samples(counts, DirectoryView())
    assert {name: value for name, value in seen.items() if name.startswith("turns")} == {
        "turns_total['quiet', 'recalling']": 0,
        "turns_total['quiet', 'writing']": 0,
        "turns_total['quiet', 'clearing']": 1,
        "turns_total['clearing', 'writing']": 0,
        "turns_total['recalling', 'quiet']": 0,
        "turns_total['writing', 'quiet']": 0,
    }
    assert (seen["reads_total[]"], seen["heeded_total[]"], seen["lapses_total[]"]) == (5, 2, 0)


def test_client_reports_are_labeled_by_reason_and_state() -> None:
    counts = CacheCounts()
    counts.add_client_counts({"hits": 3, "gone.evict": 2, "steps.shared>invalid": 4})
    seen = samples(counts, DirectoryView())
    assert (seen["hits_total[]"], seen["misses_total[]"]) == (3, 0)
    assert (seen["gone_total['evict']"], seen["gone_total['invalidate']"]) == (2, 0)
    assert seen["steps_total['shared', 'invalid']"] == 4
    assert seen["steps_total['reading', 'shared']"] == 0


def test_round_duration_histogram_is_labeled_by_key_state() -> None:
    counts = CacheCounts()
    for ms in (0, 1, 2, 4, 2_020, 200_000):
        counts.count_transition(KeyState.CLEARING, KeyState.WRITING, ms)
    counts.count_transition(KeyState.RECALLING, KeyState.QUIET, 30)
    counts.count_transition(KeyState.WRITING, KeyState.QUIET, 5)
    seen = samples(counts, DirectoryView())
    buckets = {
        bound: seen[f"round_seconds_bucket['clearing', '{bound}']"]
        for bound in ("0.001", "0.002", "0.003", "0.005", "1.0", "3.0", "100.0", "+Inf")
    }
    assert list(buckets.values()) == [2, 3, 3, 4, 4, 5, 5, 6]
    assert seen["round_seconds_sum['clearing']"] == 202.027
    assert seen["round_seconds_count['recalling']"] == 1


def test_cluster_totals_count_each_session_once() -> None:
    total = totals(
        [
            DirectoryView(node="n1", reads=3, copies=4, sharers=[1, 2]),
            DirectoryView(node="n2", reads=4, lapses=1, copies=1, sharers=[2]),
            DirectoryView(node="n3"),
        ]
    )
    assert (total.nodes, total.reads, total.lapses) == (3, 7, 1)
    assert (total.copies, total.sessions) == (5, 2)
