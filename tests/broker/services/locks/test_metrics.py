"""Tests for lock counters and for the metrics of the shards that a node leads."""

from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.core import Metric

from broker.services.locks.metrics import LockCounts, lock_families
from broker.wire.status import ShardStatus

EVENTS = ("take", "waits", "grants", "deadlocks", "expirations", "lost", "broken")


def samples(counts: LockCounts, *shards: ShardStatus) -> dict[str, float]:
    families: list[Metric] = list(lock_families(counts, list(shards)))
    return {
        f"{sample.name}{sorted(sample.labels.values())}": sample.value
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
        locks=10 + number,
        lock_waiters=20 + number,
        lock_leases=30 + number,
    )


@given(st.lists(st.sampled_from(EVENTS)))
def test_periodically_collected_counts_add_up(events: list[str]) -> None:
    total, counts = LockCounts(), LockCounts()
    for event in [*events, "take"]:
        if event == "take":
            total.add(counts)
            counts = LockCounts()
        elif event == "waits":
            counts.waits.add(7)
        else:
            setattr(counts, event, getattr(counts, event) + 1)
    for name in EVENTS[2:]:
        assert getattr(total, name) == events.count(name)
    assert total.waits.sum_ms == 7 * sum(total.waits.within) == 7 * events.count("waits")


def test_shards_not_in_service_have_no_series() -> None:
    seen = samples(LockCounts(), shard(1, in_service=True), shard(2, in_service=False))
    assert seen["raftmq_locks['1']"] == 11
    assert seen["raftmq_lock_waiters['1']"] == 21
    assert seen["raftmq_lock_leases['1']"] == 31
    assert not [name for name in seen if "'2'" in name]


def test_wait_times_form_histogram() -> None:
    counts = LockCounts(grants=7)
    for waited_ms in (5, 10, 11, 2_000, 400_000):
        counts.waits.add(waited_ms)
    seen = samples(counts)
    assert seen["raftmq_lock_grants_total[]"] == 7
    assert seen["raftmq_lock_wait_seconds_bucket['0.01']"] == 2
    assert seen["raftmq_lock_wait_seconds_bucket['0.03']"] == 3
    assert seen["raftmq_lock_wait_seconds_bucket['3.0']"] == 4
    assert seen["raftmq_lock_wait_seconds_bucket['300.0']"] == 4
    assert seen["raftmq_lock_wait_seconds_bucket['+Inf']"] == 5
    assert seen["raftmq_lock_wait_seconds_count[]"] == 5
    assert seen["raftmq_lock_wait_seconds_sum[]"] == 402.026
