"""Step-by-step tests that the client's coherence protocol never keeps a stale copy."""

import threading
from collections.abc import Iterator

import pytest

from broker.client.cache.copies import (
    EditRequest,
    FlushRequest,
    ReadRequest,
    StoreComputedRequest,
    WriteRequest,
)
from broker.client.cache.plans import ANY, _put, _touch
from broker.errors import (
    CacheUnavailable,
    ClientClosed,
    DeadlineExceeded,
    InvalidArgument,
    PreconditionFailed,
    RaftMQError,
    ResourceExhausted,
    SessionExpired,
)
from broker.protocol import (
    DeleteCached,
    FlushCache,
    Invalidated,
    JoinCache,
    LeaveCache,
    OwnCached,
    PutCached,
    ReadCache,
    RenewCache,
    ReturnCached,
    SeeInvalidated,
    TouchCached,
)
from broker.wire.cache import CacheLease, Copy, CopyEvent, OwnedChange, Renewed, Written
from tests.broker.client.cache.cache_harness import (
    LASTS_MS,
    SHARD,
    TERM,
    TTL_MS,
    CacheHarness,
    found,
)

BEAT_MS = TTL_MS // 3


@pytest.fixture
def scene() -> CacheHarness:
    return CacheHarness()


@pytest.fixture
def volatile() -> CacheHarness:
    return CacheHarness(volatile=True)


# --- leases -----------------------------------------------------------------------------------


def test_session_joins_and_renews_before_first_read(scene: CacheHarness) -> None:
    ask = scene.start_read("a")
    join = scene.one(JoinCache)
    assert (join.shard, join.ttl_ms) == (SHARD, TTL_MS)
    renewal = scene.join(join)
    assert scene.take_sent() == [] and not ask.done
    scene.renewed(renewal)
    read = scene.one(ReadCache)
    assert read.keys == ("a",) and not read.newest
    scene.read(read, b"1")
    assert found(ask) == b"1" and scene.hit() == b"1"


def test_lease_period_starts_when_renewal_is_sent(
    scene: CacheHarness,
) -> None:
    """The reply may have been delayed after the leader sent it."""
    scene.shared()
    scene.hit()
    renewal = scene.of(RenewCache, BEAT_MS)
    sent_ms = scene.now_ms
    scene.now_ms += 900
    scene.renewed(renewal)
    scene.now_ms = sent_ms + LASTS_MS - 1
    assert scene.hit() == b"1"
    scene.now_ms += 1
    assert scene.hit() == "miss"


def test_late_renewal_reply_does_not_validate_lease(scene: CacheHarness) -> None:
    ask = scene.start_read("a")
    renewal = scene.join()
    scene.now_ms += LASTS_MS
    scene.renewed(renewal)
    assert not ask.done
    scene.renewed(scene.one(RenewCache))
    scene.one(ReadCache)


def test_lease_is_renewed_only_while_copies_are_read(
    scene: CacheHarness,
) -> None:
    scene.shared()
    for _ in range(5):
        assert scene.hit() == b"1"
        assert scene.take_sent(BEAT_MS - 1) == []
        scene.renewed(scene.one(RenewCache, 1))
    assert [op for _ in range(20) for op in scene.take_sent(BEAT_MS)] == []
    assert scene.part.due_ms(True) is None
    assert scene.hit() == "miss"


def test_one_renewal_revalidates_idle_copies(scene: CacheHarness) -> None:
    scene.shared("a", b"1")
    scene.shared("b", b"2")
    for _ in range(9):
        scene.take_sent(BEAT_MS)
    ask = scene.start_read("a", "b")
    scene.renewed(scene.one(RenewCache), 1, 120, keys=(("c", "b"),))
    assert found(ask, "a") == b"1" and scene.hit("a") == b"1"
    see, read = scene.take_sent()
    assert (type(see), see.number, read.keys) == (SeeInvalidated, 1, ("b",))
    assert scene.part.leases.counts.lapses == 1


def test_next_renewal_compensates_for_lost_one(scene: CacheHarness) -> None:
    scene.shared()
    scene.hit()
    lost = scene.of(RenewCache, BEAT_MS)
    scene.hit()
    scene.renewed(scene.of(RenewCache, BEAT_MS))
    scene.now_ms += LASTS_MS - 1
    assert scene.hit() == b"1"
    scene.renewed(lost)  # late, and harmless
    assert scene.hit() == b"1"


def test_inconclusive_renewal_is_retried_soon(scene: CacheHarness) -> None:
    ask = scene.start_read("a")
    scene.answer(scene.join(), None)
    assert scene.take_sent() == []
    scene.renewed(scene.one(RenewCache, 20))
    scene.read(scene.one(ReadCache), b"1")
    assert ask.done


def test_rejected_join_fails_waiting_read(scene: CacheHarness) -> None:
    ask = scene.start_read("a")
    scene.refuse(scene.one(JoinCache), InvalidArgument("ttl_ms"))
    assert isinstance(ask.error, InvalidArgument)
    scene.start_read("a")
    scene.one(JoinCache)  # the next read retries the join


# --- leader changes ---------------------------------------------------------------------------


@pytest.mark.parametrize("by", ["renewal", "resync", "invalidated", "read"])
def test_leader_change_invalidates_all_copies(scene: CacheHarness, by: str) -> None:
    scene.shared("a")
    scene.shared("b")
    scene.term += 1
    match by:
        case "renewal":
            scene.hit()
            scene.reply_lease(scene.of(RenewCache, BEAT_MS), CacheLease.TERM)
        case "resync":
            scene.part.on_resync(SHARD, scene.term)
        case "invalidated":
            scene.invalidate(1, 120, keys=[("c", "b")])
        case _:
            _, op = scene.reading("x")
            scene.read(op, b"1")
    assert scene.hit("a") == "miss" and scene.state("a") is Copy.INVALID
    renewal = scene.of(RenewCache)
    assert renewal.term == scene.term
    scene.renewed(renewal)
    assert scene.hit("a") == "miss"


def test_messages_from_former_leader_are_ignored(scene: CacheHarness) -> None:
    scene.shared()
    scene.part.on_resync(SHARD, TERM - 1)
    scene.part.on_invalidated(Invalidated(SHARD, TERM - 1, 9, 120, True, [], [], []))
    assert scene.hit() == b"1" and scene.take_sent() == []


def test_renewal_from_former_term_is_withdrawn(scene: CacheHarness) -> None:
    scene.shared()
    scene.hit()
    old = scene.of(RenewCache, BEAT_MS)
    scene.part.on_resync(SHARD, TERM + 1)
    assert old.seq not in scene.open, "its reply would be trusted"


# --- reading ----------------------------------------------------------------------------------


def test_concurrent_misses_share_one_request(scene: CacheHarness) -> None:
    first, op = scene.reading("a")
    others = [scene.start_read("a") for _ in range(5)]
    assert scene.take_sent() == []
    scene.read(op, b"1")
    assert [found(ask) for ask in (first, *others)] == [b"1"] * 6


def test_read_reply_needs_valid_lease_of_same_term(scene: CacheHarness) -> None:
    """The leader answers reads from memory and may already have been deposed."""
    ask, op = scene.reading("a")
    scene.now_ms += LASTS_MS
    scene.read(op, b"old")
    assert not ask.done
    scene.renewed(scene.one(RenewCache))
    again = scene.one(ReadCache)
    scene.part.on_resync(SHARD, TERM + 1)
    scene.read(again, b"old")
    assert not ask.done
    scene.term += 1
    scene.renewed(scene.one(RenewCache))
    scene.read(scene.one(ReadCache), b"new")
    assert found(ask) == b"new"


def test_reply_of_deposed_leader_is_ignored_under_new_lease(scene: CacheHarness) -> None:
    ask, op = scene.reading("a")
    scene.term += 1
    scene.part.on_resync(SHARD, scene.term)
    scene.renewed(scene.one(RenewCache))
    scene.read(op, b"old", term=TERM)
    assert not ask.done
    scene.read(scene.one(ReadCache), b"new")
    assert found(ask) == b"new"


def test_reply_older_than_own_write_is_ignored(scene: CacheHarness) -> None:
    scene.shared()
    _, op = scene.write("a", b"new")
    ask, read = scene.reading("a")
    scene.written(op, 120)
    scene.read(read, b"old", as_of=119)
    assert found(ask) == b"old"  # requested before the write was confirmed
    scene.table.step("a", CopyEvent.EVICT)
    ask, read = scene.reading("a")
    scene.read(read, b"old", as_of=119)
    assert not ask.done
    scene.read(scene.one(ReadCache), b"new", as_of=120)
    assert found(ask) == b"new"


def test_uncacheable_value_is_returned_but_not_kept(scene: CacheHarness) -> None:
    ask, op = scene.reading("a")
    scene.read(op, b"1", keep=False)
    assert found(ask) == b"1" and scene.hit() == "miss"


def test_value_invalidated_during_read_is_not_cached(scene: CacheHarness) -> None:
    """The invalidation overtakes the reply that carries the value."""
    ask, op = scene.reading("a")
    late = scene.start_read("a")  # may follow the change, so it must not get the old value
    scene.invalidate(1, 100, keys=[("c", "a")])
    scene.read(op, b"old", as_of=100)
    assert found(ask) == b"old"
    assert scene.hit() == "miss" and not late.done
    again = scene.of(ReadCache)
    scene.read(again, b"new", as_of=101)
    assert found(late) == b"new" and scene.hit() == b"new"


@pytest.mark.parametrize(
    "names", [{"prefixes": [("c", "")]}, {"prefixes": [("c", "a")]}, {"everything": True}]
)
def test_bulk_invalidation_during_read_prevents_caching(
    scene: CacheHarness, names: dict[str, object]
) -> None:
    _, op = scene.reading("a")
    scene.invalidate(1, 100, **names)
    scene.read(op, b"old", as_of=100)
    assert scene.hit() == "miss"


def test_missing_key_is_cached(scene: CacheHarness) -> None:
    scene.shared("a", None)
    assert scene.hit() is None
    assert scene.start_read("a").found["a"].data is None


def test_copy_expires_before_its_key(scene: CacheHarness) -> None:
    _, op = scene.reading("a")
    sent_ms = scene.now_ms
    scene.now_ms += 100
    scene.read(op, b"1", ttl_ms=1_000)
    scene.now_ms = sent_ms + 989
    assert scene.hit() == b"1"
    scene.now_ms = sent_ms + 990
    assert scene.hit() == "miss"
    scene.reading("a")


def test_keys_that_did_not_fit_in_reply_are_requested_again(scene: CacheHarness) -> None:
    ask, op = scene.reading("a", "b")
    scene.answer(op, [scene.read_reply(b"1"), 0])
    assert not ask.done
    again = scene.one(ReadCache)
    assert again.keys == ("b",)
    scene.read(again, b"2")
    assert [found(ask, key) for key in "ab"] == [b"1", b"2"]


def test_rejected_read_fails_all_waiters(scene: CacheHarness) -> None:
    ask, op = scene.reading("a")
    late = scene.start_read("a")
    scene.refuse(op, InvalidArgument("key"))
    assert isinstance(ask.error, InvalidArgument) and isinstance(late.error, InvalidArgument)
    assert scene.table.pending == {}


def test_reading_newest_value_needs_no_lease_and_leaves_no_copy(scene: CacheHarness) -> None:
    ask = ReadRequest(scene.table, ("a", "b"), newest=True)
    scene.part.submit(ask)
    op = scene.one(ReadCache)
    assert op.newest
    scene.answer(op, [scene.read_reply(b"1", keep=False), 0])
    again = scene.one(ReadCache)
    assert again.newest and again.keys == ("b",)
    scene.read(again, b"2", keep=False)
    assert found(ask) == b"1" and scene.hit() == "miss"


# --- invalidations ----------------------------------------------------------------------------


def test_copy_is_dropped_before_invalidation_is_acknowledged(scene: CacheHarness) -> None:
    scene.shared()
    scene.invalidate(3, 120, keys=[("c", "a"), ("other", "a")])
    assert scene.hit() == "miss"
    see = scene.one(SeeInvalidated)
    assert (see.shard, see.term, see.number) == (SHARD, TERM, 3)
    scene.invalidate(3, 120, keys=[("c", "a")])
    assert scene.one(SeeInvalidated).number == 3  # the first acknowledgment was lost
    assert see.seq not in scene.open


def test_prefix_invalidation_drops_only_matching_keys(scene: CacheHarness) -> None:
    for key in ("ab", "ac", "b"):
        scene.shared(key)
    scene.invalidate(1, 120, prefixes=[("c", "a")])
    assert list(scene.table.copies) == ["b"]
    scene.invalidate(2, 121, everything=True)
    assert list(scene.table.copies) == [] and scene.table.bytes == 0


def test_reconnect_or_resync_triggers_renewal(scene: CacheHarness) -> None:
    scene.shared()
    scene.part.resumed()
    scene.renewed(scene.one(RenewCache), 1, 120, keys=(("c", "a"),))
    assert scene.hit() == "miss"
    assert scene.one(SeeInvalidated).number == 1
    scene.shared()
    scene.part.on_resync(SHARD, TERM)
    assert scene.one(RenewCache).seen == 1


# --- writing ----------------------------------------------------------------------------------


def test_copy_is_unreadable_while_write_is_pending(
    scene: CacheHarness,
) -> None:
    scene.shared()
    ask, op = scene.write("a", b"2")
    assert scene.hit() == "miss" and not ask.done
    scene.written(op, 120)
    assert scene.hit() == b"2" and ask.value.done
    assert scene.table.pending == {}


def test_abandoned_write_is_still_retried(scene: CacheHarness) -> None:
    """The write may still be applied and the writer gets no invalidation, so it caches nothing."""
    scene.shared()
    ask, op = scene.write()
    scene.part.drop(ask)
    assert isinstance(ask.error, DeadlineExceeded) and op.seq in scene.open
    look, read = scene.reading("a")
    scene.read(read, b"1", as_of=119)
    assert found(look) == b"1" and scene.hit() == "miss"
    scene.written(op, 120)
    assert scene.hit() == b"2"


def test_earlier_read_does_not_overwrite_written_copy(scene: CacheHarness) -> None:
    _, read = scene.reading("a")
    _, op = scene.write("a", b"new")
    scene.written(op, 120)
    scene.read(read, b"old", as_of=119)
    assert scene.hit() == b"new"


def test_earlier_read_is_not_cached_after_touch(scene: CacheHarness) -> None:
    """The reply to a touch has no value, so a new read queues behind the outdated one."""
    _, read = scene.reading("a")
    scene.part.submit(WriteRequest(scene.table, TouchCached(0, "c", "a", 5)))
    scene.written(scene.one(TouchCached), 120)
    again = scene.start_read("a")
    scene.read(read, b"old", as_of=119)
    assert scene.hit() == "miss" and not again.done
    scene.read(scene.one(ReadCache), b"new", as_of=121)
    assert found(again) == scene.hit() == b"new"


def test_write_is_not_cached_if_key_is_invalidated_before_reply(scene: CacheHarness) -> None:
    scene.shared()
    _, op = scene.write()
    scene.invalidate(1, 125, keys=[("c", "a")])
    scene.written(op, 120)
    assert scene.hit() == "miss"


def test_write_spanning_leader_change_is_not_cached(scene: CacheHarness) -> None:
    """Only the former leader may have tracked the copy."""
    scene.shared()
    _, op = scene.write()
    scene.term += 1
    scene.part.on_resync(SHARD, scene.term)
    scene.renewed(scene.one(RenewCache))
    scene.written(op, 120)
    assert scene.hit() == "miss"


def test_write_sent_before_join_is_not_cached(scene: CacheHarness) -> None:
    _, op = scene.write("a")
    scene.reading("b")
    scene.written(op, 120)
    assert scene.hit() == "miss"


def test_write_sent_before_renewal_with_new_leader_is_not_cached(scene: CacheHarness) -> None:
    """A leader tracks copies only for sessions that have renewed in its term."""
    scene.shared()
    scene.term += 1
    scene.part.on_resync(SHARD, scene.term)
    ask, op = scene.write()
    (renewal,) = (op for op in scene.open.values() if isinstance(op, RenewCache))
    scene.renewed(renewal)
    scene.written(op, 120)
    assert ask.done and scene.hit() == "miss"


def test_write_without_valid_lease_is_not_cached(scene: CacheHarness) -> None:
    scene.shared()
    _, op = scene.write()
    scene.now_ms += LASTS_MS
    scene.written(op, 120)
    assert scene.state() is Copy.INVALID


def test_last_write_in_log_order_wins(scene: CacheHarness) -> None:
    scene.shared()
    _, first = scene.write("a", b"first")
    _, second = scene.write("a", b"second")
    scene.written(first, 130)  # it was retried and committed after the second
    assert scene.hit() == "miss"
    scene.written(second, 120)
    assert scene.hit() == b"first"


def test_higher_version_wins_within_one_log_entry(scene: CacheHarness) -> None:
    scene.shared()
    _, first = scene.write("a", b"first")
    _, second = scene.write("a", b"second")
    scene.written(second, 120, 7)
    scene.written(first, 120, 8)
    assert scene.hit() == b"first"


def test_put_and_delete_in_one_log_entry_leave_no_copy(scene: CacheHarness) -> None:
    scene.shared()
    _, put = scene.write("a", b"put")
    scene.part.submit(WriteRequest(scene.table, DeleteCached(0, "c", "a")))
    delete = scene.one(DeleteCached)
    scene.answer(delete, Written(True, 0, 120))
    scene.written(put, 120, 7)
    assert scene.hit() == "miss"


def test_failed_conditional_write_and_touch_leave_no_copy(scene: CacheHarness) -> None:
    scene.shared()
    ask, op = scene.write("a", b"2", expected=9)
    scene.written(op, 120, 1, done=False)
    assert not ask.value.done and scene.hit() == "miss"
    scene.shared(as_of=121)
    scene.part.submit(WriteRequest(scene.table, TouchCached(0, "c", "a", 5)))
    scene.written(scene.one(TouchCached), 122)
    assert scene.hit() == "miss"


def test_rejected_write_fails_and_leaves_no_copy(scene: CacheHarness) -> None:
    scene.shared()
    ask, op = scene.write()
    scene.refuse(op, ResourceExhausted("full"))
    assert isinstance(ask.error, ResourceExhausted)
    assert scene.state() is Copy.INVALID and scene.table.pending == {}


def test_flush_also_invalidates_copies_of_client_that_requested_it(scene: CacheHarness) -> None:
    scene.shared("ab")
    ask = FlushRequest(scene.table, "a")
    scene.part.submit(ask)
    op = scene.one(FlushCache)
    assert op.prefix == "a" and scene.hit("ab") == b"1"
    scene.invalidate(1, 120, prefixes=[("c", "a")])
    assert scene.hit("ab") == "miss"
    scene.answer(op, 1)
    assert ask.value == 1


# --- eviction ---------------------------------------------------------------------------------


def test_copies_are_evicted_at_capacity(scene: CacheHarness) -> None:
    scene.shared("a", b"x" * 100)
    small = CacheHarness(capacity_bytes=2 * scene.table.bytes)
    for key in "abc":
        small.shared(key, b"x" * 100)
    small.take_sent()
    assert list(small.table.copies) == ["b", "c"]
    assert small.table.counts.gone == {CopyEvent.EVICT: 1}


# --- ownership --------------------------------------------------------------------------------


def test_owned_key_changes_locally_and_is_written_back_periodically(volatile: CacheHarness) -> None:
    volatile.owned()
    assert volatile.incr().value == 2 and volatile.incr().value == 3
    assert volatile.hit() == 3
    told = volatile.of(ReturnCached, 1_000)
    assert (told.change, told.value, told.keep, told.epoch) == (OwnedChange.VALUE, 3, True, 1)
    volatile.incr()
    volatile.written(told, 120)
    assert volatile.state() is Copy.MODIFIED, "the last change is not written back yet"
    volatile.written(volatile.of(ReturnCached, 1_000), 121)
    assert volatile.state() is Copy.EXCLUSIVE
    assert not any(isinstance(op, ReturnCached) for op in volatile.take_sent(5_000))


def test_recalled_key_is_returned_with_changes(volatile: CacheHarness) -> None:
    volatile.owned()
    volatile.incr()
    volatile.invalidate(0, 120, recalled=[("c", "a")])
    back = volatile.of(ReturnCached)
    assert (back.change, back.value, back.keep) == (OwnedChange.VALUE, 2, False)
    assert volatile.hit() == "miss"
    volatile.invalidate(0, 120, recalled=[("c", "a")])  # resent before the return arrived
    assert not any(isinstance(op, ReturnCached) for op in volatile.take_sent())
    later = volatile.incr()
    assert not later.done and not any(isinstance(op, OwnCached) for op in volatile.take_sent())
    volatile.written(back, 121)
    assert volatile.of(OwnCached).key == "a"
    volatile.invalidate(0, 120, recalled=[("c", "a")])  # stale: the key was returned since
    assert not any(isinstance(op, ReturnCached) for op in volatile.take_sent())
    volatile.invalidate(0, 122, recalled=[("c", "a")])
    assert volatile.of(ReturnCached).key == "a"
    assert volatile.table.counts.lost == 0


def test_returned_key_is_not_read_until_return_is_confirmed(volatile: CacheHarness) -> None:
    """The directory would reply with the value from before the local change."""
    volatile.owned()
    volatile.invalidate(0, 120, recalled=[("c", "a")])
    back = volatile.of(ReturnCached)
    ask = volatile.start_read("a")
    assert not any(isinstance(op, ReadCache) for op in volatile.take_sent())
    volatile.written(back, 121)
    volatile.read(volatile.of(ReadCache), 1, as_of=121)
    assert found(ask) == 1


def test_read_started_before_key_was_owned_is_not_cached(volatile: CacheHarness) -> None:
    ask, read = volatile.reading("a")
    volatile.owned("a", as_of=110)
    volatile.invalidate(0, 110, recalled=[("c", "a")])
    volatile.written(volatile.of(ReturnCached), 120)
    late = volatile.start_read("a")
    volatile.read(read, None, as_of=119)
    assert found(ask) is None and volatile.hit() == "miss" and not late.done
    volatile.read(volatile.of(ReadCache), 1, as_of=120)
    assert found(late) == volatile.hit() == 1


def test_recall_of_unowned_key_is_still_answered(volatile: CacheHarness) -> None:
    """The directory may have granted ownership in a reply that was lost."""
    volatile.shared("b")
    volatile.invalidate(0, 120, recalled=[("c", "a"), ("c", "b")])
    a, b = (op for op in volatile.take_sent() if isinstance(op, ReturnCached))
    assert (a.key, a.change, a.keep, b.key) == ("a", OwnedChange.NONE, False, "b")
    volatile.answer(a, Written(False, 0, 120))
    assert volatile.table.counts.lost == 0 and volatile.hit("b") == b"1"


def test_ownership_grant_is_ignored_if_recall_arrives_first(volatile: CacheHarness) -> None:
    volatile.shared("b")
    ask = volatile.incr("a")
    own = volatile.of(OwnCached)
    volatile.invalidate(0, 120, recalled=[("c", "a")])
    back = volatile.of(ReturnCached)
    volatile.answer(own, Written(True, 0, 119))
    assert not ask.done
    volatile.written(back, 121)
    volatile.answer(volatile.of(OwnCached), Written(True, 0, 122))
    assert ask.value == 1


def test_key_is_not_owned_again_while_write_back_is_pending(
    volatile: CacheHarness,
) -> None:
    """The pending write-back could overwrite newer changes with an old value."""
    volatile.owned()
    saved = volatile.of(ReturnCached, 1_000)
    volatile.invalidate(1, 120, prefixes=[("c", "")])
    back = volatile.of(ReturnCached)
    ask = volatile.incr()
    volatile.answer(back, Written(False, 0, 121))
    assert not any(isinstance(op, OwnCached) for op in volatile.take_sent())
    volatile.answer(saved, Written(False, 0, 121))
    volatile.answer(volatile.of(OwnCached), Written(True, 0, 122))
    assert ask.value == 1


def test_prefix_invalidation_writes_back_owned_value(volatile: CacheHarness) -> None:
    """The flush may be a duplicate of one that completed long ago and will delete nothing."""
    volatile.owned("ab")
    volatile.incr("ab")
    volatile.invalidate(1, 120, prefixes=[("c", "a")])
    assert volatile.hit("ab") == "miss"
    back = volatile.of(ReturnCached)
    assert (back.change, back.value, back.keep) == (OwnedChange.VALUE, 2, False)


def test_reading_newest_value_waits_for_write_back(volatile: CacheHarness) -> None:
    volatile.owned()
    ask = ReadRequest(volatile.table, ("a",), newest=True)
    volatile.part.submit(ask)
    back = volatile.one(ReturnCached)
    volatile.written(back, 121)
    volatile.read(volatile.one(ReadCache), 1, as_of=121, keep=False)
    assert found(ask) == 1


def test_ownership_granted_after_lease_expiry_is_not_used(
    volatile: CacheHarness,
) -> None:
    """Another session may have owned and changed the key in the meantime."""
    ask = volatile.incr()
    volatile.renewed(volatile.join())
    own = volatile.one(OwnCached)
    volatile.now_ms += TTL_MS
    volatile.written(own, 120)
    assert not ask.done
    back = volatile.of(ReturnCached)
    assert (back.change, back.keep) == (OwnedChange.NONE, False)


def test_read_started_before_session_was_fenced_is_not_cached(volatile: CacheHarness) -> None:
    """The directory sends no invalidation for a key that it expected the session to return."""
    volatile.owned("b")
    _, read = volatile.reading("a")
    renewal = volatile.of(RenewCache, TTL_MS // 2)
    volatile.answer(renewal, Renewed(CacheLease.FENCED, volatile.term, 0, 130))
    volatile.epoch = 2
    volatile.renewed(volatile.join(volatile.of(JoinCache)))
    volatile.read(read, b"old", as_of=125)
    assert volatile.hit() == "miss"


def test_incr_is_applied_as_soon_as_ownership_is_granted(volatile: CacheHarness) -> None:
    """If the value had to be read first, repeated recalls could starve the increment."""
    ask = volatile.incr("a", 5)
    volatile.renewed(volatile.join())
    volatile.answer(volatile.one(OwnCached), Written(True, 77, 120, 3))
    assert ask.value == 8
    told = volatile.of(ReturnCached, 1_000)
    assert (told.value, told.ttl_ms) == (8, -1)  # -1 keeps the TTL stored in the directory


def test_put_replaces_owned_value_without_reading_it(volatile: CacheHarness) -> None:
    ask = volatile.put(b"new")
    volatile.renewed(volatile.join())
    volatile.answer(volatile.one(OwnCached), Written(True, 77, 120))
    assert ask.done and volatile.hit() == b"new"
    assert volatile.of(ReturnCached, 1_000).ttl_ms == 0


def test_ownership_is_given_up_when_incr_fails_before_value_is_read(volatile: CacheHarness) -> None:
    ask = volatile.incr()
    volatile.renewed(volatile.join())
    volatile.answer(volatile.one(OwnCached), Written(True, 77, 120))
    assert isinstance(ask.value, PreconditionFailed)
    assert volatile.hit() == "miss"
    back = volatile.one(ReturnCached)
    assert (back.change, back.keep) == (OwnedChange.NONE, False)


def test_touch_reads_value_of_owned_key(volatile: CacheHarness) -> None:
    ask = volatile.edit(_touch(5_000), blind=False)
    volatile.renewed(volatile.join())
    volatile.answer(volatile.one(OwnCached), Written(True, 77, 120))
    volatile.read(volatile.one(ReadCache), b"x", version=77, as_of=120)
    assert ask.value is True and volatile.hit() == b"x"
    told = volatile.of(ReturnCached, 1_000)
    assert (told.value, told.ttl_ms) == (b"x", 4_000)


def test_new_owner_reuses_cached_copy_if_version_matches(volatile: CacheHarness) -> None:
    volatile.shared("a", 3, version=77)
    ask = volatile.incr()
    volatile.answer(volatile.one(OwnCached), Written(True, 77, 120, 3))
    assert ask.value == 4


def test_ownership_granted_before_flush_is_ignored(volatile: CacheHarness) -> None:
    volatile.shared("a", 3, version=77)
    ask = volatile.incr()
    own = volatile.one(OwnCached)
    volatile.invalidate(1, 121, prefixes=[("c", "")])
    volatile.answer(own, Written(True, 77, 120, 3))
    assert not ask.done
    volatile.answer(volatile.of(OwnCached), Written(True, 0, 125))
    assert ask.value == 1


@pytest.mark.parametrize("lease", [CacheLease.FENCED, CacheLease.UNKNOWN])
def test_fenced_session_loses_owned_keys(volatile: CacheHarness, lease: CacheLease) -> None:
    volatile.shared("s")
    volatile.owned("a")
    volatile.written(volatile.of(ReturnCached, 1_000), 120)
    volatile.owned("b")  # changed locally, not written back
    volatile.now_ms += LASTS_MS
    assert volatile.hit("a") == "miss" and not volatile.incr("a").done
    volatile.epoch += 1
    volatile.reply_lease(volatile.of(RenewCache), lease)
    assert volatile.table.owned == {} and volatile.table.counts.lost == 1
    renewal = volatile.join(volatile.of(JoinCache))
    volatile.renewed(renewal)
    assert (volatile.hit("s") == b"1") is (lease is CacheLease.FENCED)


def test_ownership_from_former_epoch_is_ignored(volatile: CacheHarness) -> None:
    volatile.shared("s")
    ask = volatile.incr("a")
    own = volatile.of(OwnCached)
    volatile.now_ms += LASTS_MS
    volatile.start_read("s")
    volatile.epoch += 1
    volatile.reply_lease(volatile.of(RenewCache), CacheLease.FENCED)
    volatile.renewed(volatile.join(volatile.of(JoinCache)))
    volatile.answer(own, Written(True, 0, 120))  # granted before the session was fenced
    assert not ask.done and volatile.table.owned == {}
    assert volatile.of(OwnCached).epoch == volatile.epoch


def test_ownership_rejected_for_stale_epoch_is_retried_after_rejoin(
    volatile: CacheHarness,
) -> None:
    volatile.shared("s")
    ask = volatile.incr("a")
    volatile.refuse(volatile.of(OwnCached), PreconditionFailed("join again"))
    volatile.epoch += 1
    volatile.reply_lease(volatile.of(RenewCache), CacheLease.FENCED)
    volatile.renewed(volatile.join(volatile.of(JoinCache)))
    volatile.answer(volatile.of(OwnCached), Written(True, 0, 120))
    assert ask.value == 1


def test_reaching_ownership_limit_makes_client_give_up_keys(volatile: CacheHarness) -> None:
    volatile.owned("a")
    volatile.owned("b")
    ask = volatile.incr("c")
    volatile.refuse(volatile.of(OwnCached), ResourceExhausted("the limit"))
    back, own = volatile.take_sent()
    assert (back.key, own.key) == ("a", "c")
    volatile.written(back, 120)
    volatile.answer(own, Written(True, 0, 121))
    assert ask.value == 1


def test_client_at_ownership_limit_gives_up_keys_in_another_cache(volatile: CacheHarness) -> None:
    """The limit applies per session, not per cache."""
    volatile.owned("a")
    options = volatile.table.options._replace(name="d")
    other = volatile.part.table(options, threading.RLock(), lambda: None)
    ask = EditRequest(other, "a", _put(b"x", 0, ANY))
    volatile.part.submit(ask)
    volatile.refuse(volatile.of(OwnCached), ResourceExhausted("the limit"))
    back, own = volatile.take_sent()
    assert (back.cache, own.cache) == ("c", "d")
    volatile.written(back, 120)
    volatile.answer(own, Written(True, 0, 121))
    assert ask.done and ask.error is None


def test_ownership_survives_leader_change_but_needs_new_lease(volatile: CacheHarness) -> None:
    volatile.owned()
    volatile.term += 1
    volatile.part.on_resync(SHARD, volatile.term)
    assert volatile.hit() == "miss" and not volatile.incr().done
    volatile.renewed(volatile.one(RenewCache))
    assert volatile.hit() == 2


def test_stale_invalidation_does_not_affect_newer_ownership(volatile: CacheHarness) -> None:
    volatile.owned(as_of=125)
    for names in ({"keys": [("c", "a")]}, {"prefixes": [("c", "")]}, {"everything": True}):
        volatile.invalidate(1, 124, **names)
    volatile.invalidate(1, 124, recalled=[("c", "a")])
    assert volatile.hit() == 1
    volatile.invalidate(2, 125, prefixes=[("c", "")])
    assert volatile.hit() == "miss"


def test_full_invalidation_returns_owned_keys(volatile: CacheHarness) -> None:
    """A full invalidation may stand for a flush that ended the ownership."""
    volatile.owned()
    volatile.invalidate(300, 120, everything=True)
    assert volatile.of(ReturnCached).value == 1 and volatile.hit() == "miss"


def test_client_drops_value_and_returns_key_if_write_back_is_rejected(
    volatile: CacheHarness,
) -> None:
    volatile.owned()
    volatile.refuse(volatile.of(ReturnCached, 1_000), InvalidArgument("too large"))
    assert volatile.table.counts.lost == 1 and volatile.table.owned == {}
    back = volatile.of(ReturnCached)
    assert (back.change, back.keep) == (OwnedChange.NONE, False)


def test_owned_key_is_written_back_before_eviction() -> None:
    small = CacheHarness(volatile=True, capacity_bytes=1)
    small.owned()
    back = small.of(ReturnCached)
    assert (back.value, back.keep) == (1, False) and len(small.table.copies) == 0


def test_expired_owned_value_reads_as_missing(volatile: CacheHarness) -> None:
    volatile.owned("x")
    ask = volatile.put(7, "a", ttl_ms=500)
    volatile.answer(volatile.of(OwnCached), Written(True, 0, 120))
    assert ask.value is not None and volatile.hit() == 7
    volatile.now_ms += 500
    assert volatile.start_read("a").found["a"].data is None
    assert volatile.incr("a").value == 1


# --- computed values --------------------------------------------------------------------------


@pytest.fixture
def deposit(scene: CacheHarness) -> Iterator[StoreComputedRequest]:
    """Provide a pending request to store a computed value under a missing key."""
    scene.shared("b")
    with scene.table.watch_key("a") as watch:
        _, read = scene.reading("a")
        scene.read(read, None)
        assert watch.is_tracked
        ask = StoreComputedRequest(scene.table, watch, b"x", 5_000)
        scene.part.submit(ask)
        yield ask


def test_computed_value_is_stored_by_returning_ownership(
    scene: CacheHarness, deposit: StoreComputedRequest
) -> None:
    scene.answer(scene.one(OwnCached), Written(True, 0, 120))
    assert scene.hit() == "miss"  # not stored in the directory yet
    back = scene.one(ReturnCached)
    assert (back.change, back.value, back.ttl_ms, back.keep) == (
        OwnedChange.VALUE,
        b"x",
        5_000,
        False,
    )
    assert not deposit.done
    scene.written(back, 121)
    assert deposit.value is True and scene.state() is Copy.INVALID


def test_watched_key_is_tracked_when_read_overlaps_own_write(scene: CacheHarness) -> None:
    """The client keeps no copy in this case, but the directory tracks one."""
    scene.shared("a")
    _, delete = scene.write()
    with scene.table.watch_key("a") as watch:
        _, read = scene.reading("a")
        scene.read(read, None, keep=False)
        assert not watch.is_tracked
        _, read = scene.reading("a")
        scene.read(read, None)
        assert watch.is_tracked and scene.hit() == "miss"
        scene.written(delete, 120)
        assert not watch.broken
        scene.invalidate(1, 121, keys=[("c", "a")])
        assert watch.broken


def test_computed_value_is_dropped_if_key_changes_before_grant(
    scene: CacheHarness, deposit: StoreComputedRequest
) -> None:
    own = scene.one(OwnCached)
    scene.invalidate(1, 119, keys=[("c", "a")])
    scene.answer(own, Written(True, 0, 120))
    assert deposit.value is False
    assert scene.of(ReturnCached).change == OwnedChange.NONE


def test_storing_computed_value_waits_for_valid_lease(
    scene: CacheHarness, deposit: StoreComputedRequest
) -> None:
    own = scene.one(OwnCached)
    scene.now_ms += TTL_MS
    scene.answer(own, Written(True, 0, 120))
    renewal, back = sorted(scene.take_sent(), key=lambda op: type(op) is ReturnCached)
    assert back.change == OwnedChange.NONE and not deposit.done
    scene.answer(back, Written(True, 0, 121))
    assert not deposit.done and OwnCached not in map(type, scene.take_sent())
    scene.renewed(renewal, 1, 121, keys=[("c", "a")])
    assert deposit.value is False


def test_recall_does_not_discard_computed_value(
    scene: CacheHarness, deposit: StoreComputedRequest
) -> None:
    own = scene.one(OwnCached)
    scene.invalidate(1, 120, recalled=[("c", "a")])
    scene.answer(own, Written(True, 0, 120))
    scene.answer(scene.of(ReturnCached), Written(True, 0, 121))
    scene.answer(scene.of(OwnCached), Written(True, 0, 122))
    assert scene.of(ReturnCached).change == OwnedChange.VALUE


# --- shutdown ---------------------------------------------------------------------------------


def test_close_returns_owned_keys_and_leaves_directory(volatile: CacheHarness) -> None:
    volatile.owned()
    volatile.part.close()
    assert volatile.hit() == "miss"
    back, leave = volatile.take_sent()
    assert isinstance(back, ReturnCached) and isinstance(leave, LeaveCache)
    assert (back.value, leave.shard) == (1, SHARD)
    ask = volatile.start_read("a")
    assert isinstance(ask.error, ClientClosed)


def test_close_sends_nothing_after_lease_expiry(scene: CacheHarness) -> None:
    scene.shared()
    scene.now_ms += LASTS_MS
    scene.part.close()
    assert scene.take_sent() == []


def test_session_expiry_drops_copies_and_fails_waiters(volatile: CacheHarness) -> None:
    volatile.owned()
    waiting = [volatile.start_read("x"), volatile.incr("y")]
    volatile.reading("z")
    error = SessionExpired("gone")
    volatile.part.fail(error)
    assert [ask.error for ask in waiting] == [error, error]
    assert volatile.hit() == "miss" and volatile.table.counts.lost == 1
    volatile.sender.fail(error)  # the session fails all unanswered requests
    assert isinstance(volatile.start_read("a").error, RaftMQError)


def test_forked_child_has_no_copies(scene: CacheHarness) -> None:
    scene.shared()
    ask, _ = scene.reading("b")
    scene.part.after_fork(ClientClosed("the parent's"))
    assert scene.hit() == "miss" and scene.part.calls() == [ask]
    scene.sender.fail(ClientClosed("the parent's"))


def test_cache_error_base_class_and_protocol_defaults_are_stable() -> None:
    assert issubclass(CacheUnavailable, RaftMQError)
    assert Renewed(0, 1, 0, 0).recalled == () and PutCached(0, "c", "k", 1).expected == -1
