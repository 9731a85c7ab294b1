"""Tests that cache writes wait for all copies to be invalidated, even across failovers."""

from typing import Any

import pytest

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from broker.services.cache.directory import RETURNED_WITHIN
from broker.services.cache.machine import CacheMachine
from broker.wire.cache import CacheLease, OwnedChange
from broker.wire.commands import CacheExpire, CacheFence
from broker.wire.peers import Answered, AnyRecord
from tests.broker.lock_cluster import SHARD
from tests.broker.services.cache.cache_cluster import (
    TICK_MS,
    TTL_MS,
    CacheCluster,
    Reader,
    own,
    two,
)
from tests.broker.three_nodes import drop_records

COUNTED_MS = TTL_MS + TTL_MS // 100 + 1


def test_uncached_key_is_written_immediately_and_writer_keeps_copy() -> None:
    _, ann, bob = two()
    done, version = ann.put(b"one")
    assert done and version > 0
    assert bob.put(b"two") is None  # ann still has a copy of her write
    assert ann.invalidations()[-1].keys == [("c", "k")]
    ann.acknowledge()
    assert bob.answer(bob.seq)[0] is True
    assert bob.read() == [(True, b"two")]


def test_write_blocks_reads_until_invalidations_are_acknowledged() -> None:
    cluster, ann, bob = two()
    cid = cluster.reader("n3")
    assert ann.read() == [(True, None)]
    assert bob.read() == [(True, None)]
    assert cid.put(b"new") is None
    write = cid.seq
    ann.acknowledge()
    assert cid.answer(write) is None
    assert cid.read("k", newest=True) is None  # blocked while bob can read the old value
    read = cid.seq
    bob.acknowledge()
    assert cid.answer(write)[0] is True
    assert cid.answer(read)[0][5] == b"new"


def test_waiting_writes_are_batched_and_leave_no_copies() -> None:
    cluster, ann, bob = two()
    cid = cluster.reader("n3")
    shard = cluster.leader_replica(SHARD)
    assert ann.read() == [(True, None)]
    writes = []
    for writer in (bob, cid, bob, ann):
        assert writer.ask(p.AddCached(writer.next(), "c", "k", 1, initial=0)) is None
        writes.append((writer, writer.seq))
    last = shard.raft.last_index
    ann.acknowledge()
    answers = [writer.answer(seq) for writer, seq in writes]
    assert shard.raft.last_index == last + 1
    assert sorted(answer[3] for answer in answers) == [1, 2, 3, 4]
    assert all(answer[0] and answer[4] for answer in answers), (
        "batched writes must not be cacheable"
    )
    told = len(ann.invalidations() + bob.invalidations() + cid.invalidations())
    assert ann.put(b"alone") == (True, shard.raft.last_index << 20)
    assert len(ann.invalidations() + bob.invalidations() + cid.invalidations()) == told
    assert bob.put() is None, "a single writer keeps a copy"


def test_writes_of_one_session_are_batched_even_if_it_caches_the_key() -> None:
    cluster, ann, _ = two()
    shard = cluster.leader_replica(SHARD)
    assert ann.put(1) == (True, shard.raft.last_index << 20)
    last, adds = shard.raft.last_index, []
    cluster.do(cluster.leader_of(SHARD), lambda engine: setattr(engine.shards[SHARD], "full", True))
    for _ in range(50):
        ann.ask(p.AddCached(ann.next(), "c", "k", 1))
        adds.append(ann.seq)
    cluster.run_until(lambda: ann.answer(adds[0]) is not None)
    ann.acknowledge()
    cluster.run_until(lambda: all(ann.answer(seq) is not None for seq in adds))
    assert shard.raft.last_index <= last + 4
    assert [ann.answer(seq)[3] for seq in adds] == list(range(2, 52))


def test_large_writes_limit_batch_size() -> None:
    cluster, ann, bob = two()
    ann.read()
    for _ in range(3):
        assert bob.put(b"x" * 200_000) is None
    writes = [bob.seq - 2, bob.seq - 1, bob.seq]
    ann.acknowledge()
    cluster.run_until(lambda: bob.answer(writes[2]) is not None)
    assert [bob.answer(seq)[4] for seq in writes] == [True, True, False]


def test_silent_reader_delays_write_by_at_most_its_lease() -> None:
    cluster, ann, bob = two()
    ann.read()
    start = cluster.now_ms
    assert bob.put() is None
    write = bob.seq
    cluster.run_until(lambda: bob.answer(write) is not None)
    assert TTL_MS - 2 * TICK_MS <= cluster.now_ms - start <= COUNTED_MS + 2 * TICK_MS
    number = ann.number
    renewed = ann.renew_copies()
    assert renewed[0] == CacheLease.LIVE
    assert renewed[2] > number
    assert renewed[5] == [["c", "k"]]


def test_unacknowledged_invalidation_is_resent() -> None:
    cluster, ann, bob = two()
    ann.read()
    bob.put()
    told = len(ann.invalidations())
    cluster.run(10)
    assert len(ann.invalidations()) > told
    assert ann.invalidations()[-1].number == ann.invalidations()[0].number
    ann.acknowledge()
    told = len(ann.invalidations())
    cluster.run(10)
    assert len(ann.invalidations()) == told


def test_invalidation_in_renewal_reply_still_needs_acknowledgment() -> None:
    """The reply may be lost, in which case the old copy is still readable under the old lease."""
    _, ann, bob = two()
    ann.read()
    bob.put()
    write = bob.seq
    assert ann.renew_copies()[5] == [["c", "k"]]
    assert bob.answer(write) is None
    ann.renew_copies()  # acknowledges the invalidation
    assert bob.answer(write)[0] is True


@pytest.mark.parametrize("clears", [True, False])
def test_new_leader_blocks_writes_until_all_sessions_know_its_term(clears: bool) -> None:
    cluster, ann, bob = two()
    assert ann.read() == [(True, None)]
    cluster.transfer(cluster.followers()[0])
    start = cluster.now_ms
    bob.renew_copies()
    assert bob.renew_copies()[0] == CacheLease.LIVE
    assert bob.read() == [(True, None)]  # reads are not blocked
    assert bob.put() is None
    write = bob.seq
    if clears:
        assert ann.renew_copies()[0] == CacheLease.TERM
        assert bob.answer(write) is None
        assert ann.renew_copies()[0] == CacheLease.LIVE
        assert bob.answer(write)[0] is True
    else:
        cluster.run_until(lambda: bob.answer(write) is not None)
        assert cluster.now_ms - start >= COUNTED_MS


def test_partitioned_leader_renews_no_lease() -> None:
    """A new leader may already accept writes, having waited only for the earlier leases."""
    cluster = CacheCluster()
    leader = cluster.leader_of(SHARD)
    ann = cluster.reader(leader)
    assert ann.read() == [(True, None)]
    cluster.cut_off(leader)
    assert cluster.engines[leader].shards[SHARD].in_service
    assert ann.renew_copies() is None
    assert ann.read() == [(True, None)]  # valid only under ann's existing lease


def test_write_waits_for_lease_of_ended_session() -> None:
    """The client may not know that its session ended, and still reads copies under its lease."""
    cluster = CacheCluster()
    ann = cluster.reader("n1", grace_ms=100)
    bob = cluster.reader("n2")
    ann.read()
    start = cluster.now_ms
    cluster.lose("n1", ann.identity)
    cluster.run_until(
        lambda: ann.session not in cluster.leader_replica(0).machine[MetadataMachine].registry
    )
    assert cluster.now_ms - start < TTL_MS // 2
    cluster.transfer(cluster.followers()[0])
    bob.renew_copies()
    bob.renew_copies()
    assert bob.put() is None
    write = bob.seq
    cluster.run_until(lambda: bob.answer(write) is not None)
    assert cluster.now_ms - start >= TTL_MS
    cluster.run_until(
        lambda: cluster.leader_replica(SHARD).machine[CacheMachine].node(ann.session) is None
    )


def test_session_does_not_delay_writes_after_leaving_cache() -> None:
    cluster, ann, bob = two()
    ann.read()
    ann.ask(p.LeaveCache(ann.next(), SHARD))
    assert bob.put() is not None
    assert cluster.leader_replica(SHARD).machine[CacheMachine].node(ann.session) is not None


def test_renewals_without_acknowledgment_do_not_extend_write_delay() -> None:
    """The client's requests reach the leader, but no reply or invalidation reaches the client."""
    cluster, ann, bob = two()
    ann.read()
    start = cluster.now_ms
    assert bob.put() is None
    write, renewal = bob.seq, (ann.term, ann.epoch, ann.number)
    while bob.answer(write) is None:
        cluster.run(1)
        ann.ask(p.RenewCache(ann.next(), SHARD, *renewal))
        assert cluster.now_ms - start <= COUNTED_MS + 2 * TICK_MS
    assert cluster.now_ms - start >= TTL_MS - 2 * TICK_MS


# --- ownership ----------------------------------------------------------------------------


def give_back(reader: Reader, value: bytes | int, change: int = OwnedChange.VALUE) -> Any:
    back = p.ReturnCached(reader.next(), "c", "k", reader.epoch, change, value)
    return reader.ask(back)


@pytest.mark.parametrize("wish", ["read", "write"])
def test_owned_key_is_recalled_for_read_or_write(wish: str) -> None:
    _, ann, bob = two()
    assert own(ann)[0] is True
    assert ann.read() == [(False, None)]  # not cacheable: owners get no invalidations
    assert (bob.read() if wish == "read" else bob.put(b"bob's")) is None
    seq = bob.seq
    assert ann.invalidations()[-1].recalled == [("c", "k")]
    assert give_back(ann, b"ann's")[0] is True
    if wish == "read":
        assert bob.answer(seq)[0][5] == b"ann's"
    else:
        assert bob.answer(seq)[0] is True
        assert bob.read() == [(True, b"bob's")]


def test_copy_is_still_invalidated_after_late_duplicate_ownership_request() -> None:
    """A copy that was read after the original request must still be invalidated."""
    _, ann, bob = two()
    request = p.OwnCached(ann.next(), "c", "k", ann.epoch)
    assert ann.ask(request)[0] is True
    assert give_back(ann, 7)[0] is True
    assert ann.read() == [(True, 7)]
    ann.ask(request)
    assert bob.put() is None
    ann.acknowledge()
    assert bob.answer(bob.seq)[0] is True


def test_copy_is_still_invalidated_after_late_ownership_request() -> None:
    """The session abandoned the request and then read the key, unaware that it owns it."""
    _, ann, bob = two()
    assert ann.read() == [(True, None)]
    assert own(ann)[0] is True
    assert bob.put() is None
    write = bob.seq
    assert ann.invalidations()[-1].recalled == [("c", "k")]
    assert give_back(ann, b"", OwnedChange.NONE)[0] is True
    assert bob.answer(write) is None  # ann can still read her copy
    assert ann.invalidations()[-1].keys == [("c", "k")]
    ann.acknowledge()
    assert bob.answer(write)[0] is True


def test_silent_owner_is_fenced_and_late_write_back_ignored() -> None:
    cluster, ann, bob = two()
    bob.put(b"old")
    assert own(ann) is None  # bob still has a copy of his write
    bob.acknowledge()
    assert bob.read() is None
    read, start = bob.seq, cluster.now_ms
    cluster.run_until(lambda: bob.answer(read) is not None)
    assert cluster.now_ms - start >= TTL_MS
    assert bob.answer(read)[0][5] == b"old"
    assert give_back(ann, b"too late")[0] is False
    assert bob.read() == [(True, b"old")]
    assert ann.renew_copies()[0] == CacheLease.FENCED


def test_live_owner_that_ignores_recall_is_eventually_fenced() -> None:
    cluster, ann, bob = two()
    own(ann)
    assert bob.read() is None
    read, start = bob.seq, cluster.now_ms
    while bob.answer(read) is None:
        cluster.run(1)
        ann.ask(p.RenewCache(ann.next(), SHARD, ann.term, ann.epoch, ann.number))
        assert cluster.now_ms - start <= (RETURNED_WITHIN + 1) * TTL_MS
    assert cluster.now_ms - start >= 2 * TTL_MS
    assert give_back(ann, b"too late")[0] is False


def test_ownership_survives_leader_change() -> None:
    cluster, ann, bob = two()
    own(ann)
    cluster.transfer(cluster.followers()[0])
    for reader in (ann, bob):
        reader.renew_copies()
        assert reader.renew_copies()[0] == CacheLease.LIVE
    assert bob.read() is None
    seq = bob.seq
    assert give_back(ann, 7)[0] is True
    assert bob.answer(seq)[0][5] == 7


def test_new_leader_reports_missed_flush_to_owner() -> None:
    """Otherwise the session would keep using a key that another session may now own."""
    cluster, ann, bob = two()
    assert own(ann)[0] is True
    cluster.run(COUNTED_MS // TICK_MS + 2)
    assert bob.ask(p.FlushCache(bob.next(), "c", "k")) is not None
    cluster.transfer(cluster.followers()[0])
    assert ann.renew_copies()[0] == CacheLease.TERM
    renewed = ann.renew_copies()
    assert renewed[0] == CacheLease.LIVE and renewed[4]  # all copies are invalidated
    ann.renew_copies()
    assert not ann.renew_copies()[4]


# --- expiry, flushes, limits --------------------------------------------------------------


def test_key_expires_only_after_copies_are_invalidated() -> None:
    cluster, ann, bob = two()
    bob.put(b"short", ttl_ms=500)
    assert ann.read() == [(True, b"short")]
    cluster.keep_alive(ann, ms=300)
    cluster.run_until(lambda: any(("c", "k") in told.keys for told in ann.invalidations()))
    assert cluster.leader_replica(SHARD).machine[CacheMachine].stored_value(b"/\0c\0k") is not None
    bob.acknowledge()
    ann.acknowledge()
    cluster.run(2)
    assert cluster.leader_replica(SHARD).machine[CacheMachine].stored_value(b"/\0c\0k") is None
    assert ann.read() == [(True, None)]


def test_flush_waits_for_copies_and_pending_writes() -> None:
    cluster, ann, bob = two()
    cid = cluster.reader("n3")
    for key in ("a1", "a2", "b1"):
        cid.put(b"x", key)
    ann.read("a1")
    bob.put(b"y", "a1")  # waits for ann and cid
    write = bob.seq
    cid.ask(p.FlushCache(cid.next(), "c", "a"))
    flush = cid.seq
    assert bob.read("a2") == [(True, b"x")]  # the flush has not started
    ann.acknowledge()
    cid.acknowledge()
    assert bob.answer(write)[0] is True
    assert cid.answer(flush) is None
    assert bob.read("a2") is None
    read = bob.seq
    for reader in (bob, cid):
        assert ("c", "a") in reader.invalidations()[-1].prefixes
        reader.acknowledge()
    assert cid.answer(flush) == 2
    assert bob.answer(read)[0][5] is None
    assert bob.read("b1") == [(True, b"x")]


@pytest.mark.parametrize("limit", ["cache_value_bytes_max", "body_bytes_max"])
def test_value_exceeding_either_size_limit_is_rejected(limit: str) -> None:
    cluster = CacheCluster(**{limit: 100})
    ann = cluster.reader("n1")
    assert ann.put(b"x" * 100)[0] is True
    assert ann.put(b"x" * 101) is None
    assert ann.last_rejection() == (311, f"value has 101 bytes; the limit is 100 ({limit})")


def test_repeated_write_is_applied_once() -> None:
    _, ann, bob = two()
    ann.read()
    write = p.AddCached(bob.next(), "c", "k", 5, initial=10)
    for _ in range(3):
        assert bob.ask(write) is None
    ann.acknowledge()
    assert bob.answer(write.seq)[3] == 15
    bob.ask(write)
    assert bob.read() == [(True, 15)]


def test_pending_write_of_ended_session_does_not_block_reads() -> None:
    cluster, ann, bob = two()
    leader = cluster.leader_of(SHARD)
    led = cluster.leader_replica(SHARD)
    led.full = True  # nothing is proposed
    bob.put(b"never")
    cluster.do(leader, lambda engine: setattr(engine.shards[SHARD], "full", True))
    bob.send(p.Goodbye())
    cluster.run_until(
        lambda: bob.session not in cluster.leader_replica(0).machine[MetadataMachine].registry
    )
    assert ann.read() is None or ann.read()
    read = ann.seq
    cluster.run_until(lambda: ann.answer(read) is not None)


def test_flushes_of_ended_session_do_not_block_writes() -> None:
    cluster, ann, bob = two()
    ann.put(b"x")
    bob.ask(p.FlushCache(bob.next(), "c", ""))  # waits for ann
    for _ in range(20):
        bob.ask(p.FlushCache(bob.next(), "c", ""))
    bob.send(p.Goodbye())
    cluster.run_until(
        lambda: bob.session not in cluster.leader_replica(0).machine[MetadataMachine].registry
    )
    ann.acknowledge()
    start = cluster.now_ms
    assert ann.put(b"y") is None
    write = ann.seq
    cluster.run_until(lambda: ann.answer(write) is not None)
    assert cluster.now_ms - start < 3_000


def test_exceeding_tracked_copy_limit_invalidates_all_copies() -> None:
    _, ann, bob = two(cached_per_session_max=10)
    for number in range(11):
        assert ann.read(f"k{number}") == [(True, None)]
    assert ann.invalidations()[-1].everything
    assert bob.put(b"x", "k3") is None  # ann has not acknowledged yet
    write = bob.seq
    ann.acknowledge()
    assert bob.answer(write)[0] is True
    assert bob.put(b"x", "k4") is not None  # no copy of k4 is tracked anymore
    assert bob.put(b"x", "k10") is None


def test_unacknowledged_invalidations_survive_further_reads() -> None:
    _, ann, bob = two(cached_per_session_max=1)
    for number in range(3):
        assert ann.read(f"k{number}") == [(True, None)]
    for number in range(3):
        assert bob.put(b"x", f"k{number}") is None


def test_read_is_retried_when_its_reply_is_lost() -> None:
    cluster, ann, _ = two()
    node = cluster.leader_of(SHARD)
    if node == "n1":
        cluster.transfer(cluster.followers()[0])
        ann.renew_copies()
        ann.renew_copies()
    lost: list[AnyRecord] = []

    def is_lost(record: AnyRecord) -> bool:
        if isinstance(record, Answered) and not lost:
            lost.append(record)
            return True
        return False

    cluster.on_frame = lambda source, target, frame: drop_records(frame, is_lost)
    assert ann.read() is None
    read = ann.seq
    cluster.run_until(lambda: ann.answer(read) is not None)
    assert lost


def test_lease_renewals_write_no_log_entries() -> None:
    cluster, ann, _ = two()
    ann.read()
    before = cluster.leader_replica(SHARD).raft.last_index
    cluster.keep_alive(ann, ms=5000)
    assert cluster.leader_replica(SHARD).raft.last_index - before <= 6  # consistency audits
    assert CacheExpire.__struct_config__.tag != CacheFence.__struct_config__.tag
