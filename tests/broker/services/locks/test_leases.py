"""Tests that leases expire without renewal but never early, even across leader changes."""

from typing import Any

import msgspec
import pytest

from broker import protocol as p
from broker.core.cluster.clock import PAUSE_MS
from broker.core.metadata.machine import MetadataMachine
from broker.errors import Code
from broker.services.locks import leases as locks_leases
from broker.services.locks.leases import EXPIRED_PER_TICK, SPARE
from broker.services.locks.machine import LockMachine
from broker.services.locks.routes import LeasesQuestion
from broker.wire.commands import Batch, LeaseExpire, encode
from broker.wire.locks import LockOutcome
from broker.wire.peers import Answered, AnyRecord, Question, RaftRecord, ReplyRecord
from tests.broker.lock_cluster import SHARD, TTL_MS, LockClient, LockCluster
from tests.broker.three_nodes import NODES, drop_records

TICK_MS = 50
COUNTED_MS = TTL_MS + TTL_MS // 100 + 1
"""Lease duration as measured by the leader, starting at a tick."""
GRANTED, WAITING, LOST = LockOutcome.GRANTED, LockOutcome.WAITING, LockOutcome.LOST


def ends(cluster: LockCluster, party: LockClient, lease: int = 1) -> int:
    """Run until the lease expires and return the elapsed time in milliseconds."""
    start = cluster.now_ms
    cluster.run_until(lambda: cluster.lease(party, lease) is None)
    return cluster.now_ms - start


def two(**settings: int) -> tuple[LockCluster, LockClient, LockClient]:
    """Return a cluster, a lock holder, and a waiter with a one-minute lease."""
    cluster = LockCluster(**settings)
    ann, bob = cluster.join("n1"), cluster.join("n2")
    ann.open()
    bob.open(60_000)
    assert ann.acquire()[0] == GRANTED
    assert bob.acquire()[0] == WAITING
    return cluster, ann, bob


# --- expiry -------------------------------------------------------------------------------


def test_unrenewed_holder_loses_lock_after_ttl_and_is_notified() -> None:
    cluster, ann, bob = two()
    token, request = ann.answers[2].value[1], bob.seq  # type: ignore[union-attr]
    after = ends(cluster, ann)
    assert COUNTED_MS <= after <= COUNTED_MS + 2 * TICK_MS
    assert ann.news == [(2, LOST, token)]
    ((told, outcome, later),) = bob.news
    assert (told, outcome) == (request, GRANTED)
    assert later > token
    assert ann.query_requests(2)[0][0] == LOST
    assert bob.query_requests(request) == [[GRANTED, later, None]]


@pytest.mark.parametrize("node", NODES)
def test_renewals_keep_lock_indefinitely(node: str) -> None:
    cluster = LockCluster()
    ann = cluster.join(node)
    ann.open()
    ann.acquire()
    before = cluster.leader_replica(SHARD).raft.last_index
    for _ in range(30):
        cluster.run(TTL_MS // TICK_MS - 1)
        assert ann.renew() == [True]
    assert not ann.news
    # Renewals write no log entries; these are consistency audits.
    assert cluster.leader_replica(SHARD).raft.last_index - before < 40
    after = ends(cluster, ann)
    assert COUNTED_MS <= after <= COUNTED_MS + 2 * TICK_MS


def test_renewal_is_measured_from_next_tick() -> None:
    """Between ticks the node's time is that of the last tick, up to one tick too early."""
    cluster, ann, _ = two()
    cluster.run(2)
    cluster.now_ms += TICK_MS - 1  # just before the next tick
    start = cluster.now_ms
    assert ann.renew() == [True]
    cluster.now_ms -= TICK_MS - 1
    cluster.run_until(lambda: cluster.lease(ann) is None)
    assert cluster.now_ms - start >= COUNTED_MS


@pytest.mark.parametrize("again", ["acquire", "open"])
def test_acquire_and_reopen_renew_lease(again: str) -> None:
    cluster, ann, _ = two()
    cluster.run(TTL_MS // TICK_MS - 1)
    ann.acquire("another") if again == "acquire" else ann.open()
    assert ends(cluster, ann) >= COUNTED_MS


def test_leases_are_renewed_independently() -> None:
    cluster = LockCluster()
    ann = cluster.join("n1")
    for lease in (1, 2, 3):
        ann.open(TTL_MS, lease)
        ann.acquire(f"l{lease}", lease=lease)
    for _ in range(4):
        cluster.run(10)
        ann.renew(1, 3)
    assert ann.renew(1, 2, 3, 4) == [True, False, True, False]
    assert [news[1] for news in ann.news] == [LOST]


def test_each_lease_expires_after_its_own_ttl() -> None:
    cluster = LockCluster()
    ann = cluster.join("n3")
    ttls = {lease: 500 + 137 * (lease * 7 % 20) for lease in range(1, 20)}
    start = cluster.now_ms
    for lease, ttl_ms in ttls.items():
        ann.open(ttl_ms, lease)
    ended: dict[int, int] = {}
    for _ in range(80):
        cluster.run(1)
        for lease in ttls:
            if cluster.lease(ann, lease) is None:
                ended.setdefault(lease, cluster.now_ms - start)
    assert ended.keys() == ttls.keys()
    for lease, ttl_ms in ttls.items():
        assert ttl_ms * 1.01 < ended[lease] <= ttl_ms * 1.01 + 3 * TICK_MS, (lease, ttl_ms)


# --- races between renewal and expiry -----------------------------------------------------


class BlockableCluster(LockCluster):
    """A cluster that can block replication of the lock shard's entries."""

    held = False

    def hold(self) -> None:
        leader = self.leader_of(SHARD)

        def is_lost(record: AnyRecord) -> bool:
            return isinstance(record, RaftRecord) and record.group == SHARD

        self.on_frame = lambda source, target, frame: (
            drop_records(frame, is_lost) if source == leader else frame
        )


def test_proposed_expiry_is_ignored_after_concurrent_acquire() -> None:
    cluster = BlockableCluster()
    ann = cluster.join("n1")
    ann.open()
    ann.acquire()
    cluster.run(COUNTED_MS // TICK_MS)
    cluster.hold()
    ann.send(ann.acquire_operation("another"))
    cluster.settle()
    cluster.run(3)  # the lease is overdue, and the acquire is not applied yet
    led = cluster.leases_of(cluster.leader_of(SHARD))._led[SHARD]
    assert [lease.expiring for lease in led.known.values()] == [True]
    assert (
        cluster.leader_replica(SHARD).raft.last_index >= cluster.leader_replica(SHARD).applied + 2
    )
    cluster.heal()
    cluster.run_until(lambda: ann.seq in ann.answers)
    cluster.run(2)
    assert not ann.news
    assert ann.renew() == [True]
    assert ends(cluster, ann) >= COUNTED_MS
    assert {news[1] for news in ann.news} == {LOST}


def test_renewal_during_pending_expiry_is_inconclusive() -> None:
    cluster = BlockableCluster()
    ann = cluster.join("n1")
    ann.open()
    ann.open(60_000, 2)
    cluster.run(COUNTED_MS // TICK_MS - 1)
    cluster.hold()
    cluster.run(4)
    ann.send(p.RenewLeases(ann.next(), "", (1, 2)))
    cluster.settle()
    assert ann.seq not in ann.answers  # the heartbeat round has no quorum either
    cluster.heal()
    cluster.run_until(lambda: ann.seq in ann.answers)
    # The heartbeat round completes before the expiry is applied, so True would have been wrong.
    assert ann.answers[ann.seq] == p.Replied(ann.seq, [None, True])
    cluster.run(1)
    assert ann.renew(1, 2) == [False, True]


def encode_question(session: int, *numbers: int) -> bytes:
    return msgspec.msgpack.encode(LeasesQuestion(session, numbers))


def test_stale_expiry_is_ignored() -> None:
    cluster, ann, _ = two()
    shard = cluster.leader_replica(SHARD)
    before = cluster.lease(ann)
    assert before is not None
    ann.acquire("another")
    shard.inbox.add_first(encode(LeaseExpire(ann.session, 1, before.renewals)))
    cluster.run(2)
    assert cluster.lease(ann) is not None
    assert not ann.news
    assert ann.renew() == [True]
    assert ends(cluster, ann) >= COUNTED_MS


def test_closed_lease_ends_and_new_lease_gets_full_ttl() -> None:
    cluster, ann, bob = two()
    cluster.run(TTL_MS // TICK_MS - 1)
    ann.close()
    assert [news[1] for news in bob.news] == [GRANTED]
    assert ann.renew() == [False]
    ann.open(lease=2)
    assert ends(cluster, ann, 2) >= COUNTED_MS


def test_acquire_under_expired_lease_is_rejected_and_can_be_retried() -> None:
    cluster, ann, bob = two()
    ends(cluster, ann)
    assert ann.acquire() is None
    assert ann.last_rejection()[0] == Code.NOT_FOUND
    ann.open(lease=2)
    assert ann.acquire(lease=2)[0] == WAITING
    bob.release()
    assert [news[1] for news in ann.news] == [LOST, GRANTED]


# --- leader changes -----------------------------------------------------------------------


def test_new_leader_gives_every_lease_full_ttl() -> None:
    cluster, ann, bob = two()
    old = cluster.leader_of(SHARD)
    if old in (ann.node, bob.node):
        cluster.transfer(cluster.follower_without_clients(ann, bob))
        ann.renew()
        old = cluster.leader_of(SHARD)
    cluster.run(TTL_MS // TICK_MS - 1)
    del cluster.engines[old]
    for engine in cluster.engines.values():
        engine.peer_reset(old)
    cluster.run_until(lambda: cluster.has_other_leader(old))
    start = cluster.now_ms
    cluster.run_until(lambda: cluster.lease(ann) is None)
    assert COUNTED_MS - TICK_MS <= cluster.now_ms - start <= COUNTED_MS + 4 * TICK_MS
    assert [news[1] for news in bob.news] == [GRANTED]


def test_renewal_succeeds_across_leadership_transfer() -> None:
    cluster, ann, _ = two()
    for number in range(12):
        to = NODES[number % 3]
        if to == cluster.leader_of(SHARD):
            continue
        cluster.run(TTL_MS // TICK_MS - 8)
        ann.send(p.RenewLeases(ann.next(), "", (1,)))  # not delivered yet
        sent = cluster.now_ms
        cluster.transfer(to)
        cluster.run_until(lambda: ann.seq in ann.answers)
        assert ann.answers[ann.seq] == p.Replied(ann.seq, [True])
        assert cluster.now_ms - sent < TTL_MS
        assert not ann.news


def test_partitioned_leader_renews_nothing() -> None:
    cluster = LockCluster()
    old = cluster.leader_of(SHARD)
    others = [name for name in NODES if name != old]
    ann, bob = cluster.join(old), cluster.join(others[0])
    ann.open()
    bob.open(60_000)
    ann.acquire()
    bob.acquire()
    cluster.run(5)
    cluster.cut_off(old)
    assert cluster.engines[old].shards[SHARD].in_service
    assert ann.renew() is None
    asked = ann.seq
    cluster.run_until(lambda: cluster.has_other_leader(old))
    shard = cluster.other_leader(old)
    start = cluster.now_ms
    cluster.run_until(lambda: shard.machine[LockMachine].lease(ann.session, 1) is None)
    assert cluster.now_ms - start >= COUNTED_MS - TICK_MS
    assert asked not in ann.answers
    assert [news[1] for news in bob.news] == [GRANTED]
    cluster.heal()
    cluster.run_until(lambda: asked in ann.answers)
    assert ann.answers[asked] == p.Replied(asked, [False])


def test_expiry_proposed_by_deposed_leader_has_no_effect() -> None:
    cluster = LockCluster()
    old = cluster.leader_of(SHARD)
    others = [name for name in NODES if name != old]
    ann = cluster.join(others[0])
    ann.open()
    ann.acquire()
    cluster.run(COUNTED_MS // TICK_MS - 4)
    cluster.cut_off(old)
    deposed = cluster.engines[old].shards[SHARD]
    cluster.run(8)
    (expiring,) = cluster.leases_of(old)._led[SHARD].known.values()
    assert expiring.expiring  # the entry is only in the deposed leader's log
    assert deposed.raft.last_index > deposed.applied
    cluster.run_until(lambda: cluster.has_other_leader(old))
    assert ann.renew() == [True]
    cluster.heal()
    cluster.run(10)
    assert not deposed.in_service
    assert deposed.machine[LockMachine].lease(ann.session, 1) is not None
    assert not ann.news
    assert ann.renew() == [True]


def test_renewal_is_inconclusive_if_leader_is_deposed_before_answering() -> None:
    cluster, ann, _ = two()
    leader = cluster.leader_of(SHARD)
    other = next(name for name in NODES if name != leader)
    cluster.transfer(other)
    questions = cluster.engines[leader]._clients.questions
    renew = questions._kinds["lease.renew"]
    asked = renew.decoder.decode(encode_question(ann.session, 1, 7))
    assert renew.handler(questions._view(SHARD), asked) == [None, None]


def test_suspended_leader_expires_nothing_after_resuming() -> None:
    cluster = LockCluster()
    old = cluster.leader_of(SHARD)
    ann = cluster.join(cluster.followers()[0])
    ann.open()
    ann.acquire()
    cluster.run(5)
    stopped = cluster.engines.pop(old)
    cluster.run_until(lambda: cluster.has_other_leader(old))
    for _ in range(6):
        assert ann.renew() == [True]
        cluster.run(TTL_MS // TICK_MS // 2)
    cluster.engines[old] = stopped
    assert stopped.shards[SHARD].in_service  # unaware that it is deposed
    assert ann.renew() == [True]
    cluster.run(TTL_MS // TICK_MS // 2)
    assert not stopped.shards[SHARD].in_service
    assert ann.renew() == [True]
    assert not ann.news


def test_reelected_leader_forgets_expiries_of_earlier_term() -> None:
    """The expiry that it proposed in that term is no longer in any log."""
    cluster = BlockableCluster()
    old = cluster.leader_of(SHARD)
    new, third = (name for name in NODES if name != old)
    ann = cluster.join(third)
    ann.open()
    ann.open(60_000, 2)
    cluster.run(COUNTED_MS // TICK_MS - 1)
    cluster.hold()
    cluster.run(4)
    assert [lease.expiring for lease in led_by(cluster, old)] == [True, False]
    deposed = cluster.engines[old].shards[SHARD]
    before = deposed.raft.term
    cluster.cut_off(old)

    def others_tick() -> None:
        cluster.now_ms += TICK_MS
        for name in (new, third):
            cluster.do(name, lambda engine: engine.tick(cluster.now_ms))
        cluster.settle()

    while not cluster.has_other_leader(old):
        others_tick()
    cluster.heal()
    while not (deposed.in_service and deposed.raft.term > before):
        # The old leader is deposed and reelected between two of its own ticks.
        others_tick()
        shard = cluster.engines[new].shards[SHARD]
        if shard.in_service:
            shard.raft.transfer_leader(deposed.raft.id)
            cluster.settle()
    assert ann.renew(1, 2) == [True, True]
    cluster.run(2)
    assert ann.renew(1) == [True]
    assert ends(cluster, ann) >= COUNTED_MS


def led_by(cluster: LockCluster, node: str) -> list[Any]:
    return list(cluster.leases_of(node)._led[SHARD].known.values())


@pytest.mark.parametrize("kind", [Question, Answered])
def test_lost_renewal_is_retried(kind: type) -> None:
    cluster = LockCluster()
    ann = cluster.join(cluster.followers()[0])
    ann.open(4000)
    lost: list[int] = []

    def is_lost(record: AnyRecord) -> bool:
        if isinstance(record, kind) and not lost:
            lost.append(cluster.now_ms)
            return True
        return False

    cluster.on_frame = lambda source, target, frame: drop_records(frame, is_lost)
    assert ann.renew() is None
    cluster.run_until(lambda: ann.seq in ann.answers)
    assert lost
    assert ann.answers[ann.seq] == p.Replied(ann.seq, [True])


# --- pauses -------------------------------------------------------------------------------


def test_node_pause_does_not_count_against_leases() -> None:
    """Renewals sent during the pause must be processed before any lease expires."""
    cluster, ann, _ = two()
    cluster.run(5)
    cluster.now_ms += 10 * TTL_MS
    cluster.run(1)
    assert cluster.lease(ann) is not None
    assert ann.renew() == [True]
    cluster.now_ms += PAUSE_MS + 1
    left = ends(cluster, ann)
    assert left >= COUNTED_MS


def test_short_gap_between_ticks_counts_against_leases() -> None:
    cluster, ann, _ = two()
    cluster.run(1)
    start = cluster.now_ms
    cluster.now_ms += 400
    cluster.run(1)
    cluster.run_until(lambda: cluster.lease(ann) is None)
    assert cluster.now_ms - start <= COUNTED_MS + 2 * TICK_MS


def test_permanently_slow_node_still_expires_leases() -> None:
    cluster, ann, _ = two()
    for _ in range(3 * COUNTED_MS // TICK_MS):
        cluster.now_ms += PAUSE_MS
        cluster.run(1)
    assert cluster.lease(ann) is None


# --- sessions -----------------------------------------------------------------------------


def test_locks_of_ended_session_are_freed_at_lease_expiry() -> None:
    cluster, ann, bob = two()
    cluster.run(3)
    ann.send(p.Goodbye())
    cluster.run(3)
    assert ann.session not in cluster.engines["n1"].shards[0].machine[MetadataMachine].registry
    assert not bob.news
    after = ends(cluster, ann)
    assert after >= COUNTED_MS - 8 * TICK_MS
    assert [news[1] for news in bob.news] == [GRANTED]


def test_ended_session_is_granted_nothing() -> None:
    cluster, ann, bob = two()
    eve = cluster.join("n3")
    eve.open(60_000)
    assert eve.acquire()[0] == WAITING
    bob.send(p.Goodbye())
    cluster.run(30)
    for _ in range(3):
        ann.renew()
    ann.release()
    cluster.run(1)
    assert not [news for news in bob.news if news[1] == GRANTED]
    assert [news[1] for news in eve.news] == [GRANTED]


def test_retried_acquire_gets_same_token_without_renewing() -> None:
    cluster = LockCluster()
    ann = cluster.join(cluster.followers()[0])
    ann.open()
    lost: list[AnyRecord] = []

    def is_lost(record: AnyRecord) -> bool:
        if isinstance(record, ReplyRecord) and len(lost) < 2:
            lost.append(record)
            return True
        return False

    cluster.on_frame = lambda source, target, frame: drop_records(frame, is_lost)
    acquiring = ann.acquire_operation()
    assert ann.ask(acquiring) is None
    before = cluster.lease(ann)
    assert ann.ask(acquiring) is None
    reply = ann.ask(acquiring)
    assert reply[:1] == [GRANTED]
    told: Any = [record.value[1] for record in lost if isinstance(record, ReplyRecord)]
    assert told == [reply[1]] * 2
    after = cluster.lease(ann)
    assert before is not None and after is not None
    assert (after.renewals, len(after.holds)) == (before.renewals, 1)


def test_number_of_leases_per_session_is_limited() -> None:
    cluster = LockCluster()
    ann = cluster.join("n2")
    for lease in range(64):
        assert ann.open(60_000, lease) == SHARD
    assert ann.open(60_000, 64) is None
    code, text = ann.last_rejection()
    assert code == Code.RESOURCE_EXHAUSTED
    assert "64 leases" in text
    ann.close(3)
    assert ann.open(60_000, 64) == SHARD


@pytest.mark.slow
def test_closed_leases_leave_no_state() -> None:
    cluster = LockCluster()
    ann = cluster.join("n1")
    clock = cluster.leases_of(cluster.leader_of(SHARD))
    for _ in range(20):
        for lease in range(60):
            ann.open(3_600_000, lease)
        cluster.run(1)
        for lease in range(60):
            ann.close(lease)
        cluster.run(1)
    led = clock._led[SHARD]
    assert not led.known and not led.fresh and not led.waiting
    assert len(led.due) <= 60 + SPARE


def test_mass_expiry_is_batched() -> None:
    cluster = LockCluster()
    parties = [cluster.join(node) for node in NODES for _ in range(2)]
    for party in parties:
        for lease in range(60):
            party.send(p.OpenLease(party.next(), "", lease, TTL_MS))
    cluster.settle()
    shard = cluster.leader_replica(SHARD)
    before = shard.applied
    cluster.run((COUNTED_MS + 5 * TICK_MS) // TICK_MS)
    assert not list(shard.machine[LockMachine].leases())
    entries = [shard.storage.entry(index) for index in range(before + 1, shard.applied + 1)]
    batches = [Batch(entry.data) for entry in entries if entry.data]
    commands = [batch.commands() for batch in batches]
    ended = [sum(type(command) is LeaseExpire for command in each) for each in commands]
    assert sum(ended) == 360  # each lease exactly once
    assert max(ended) == EXPIRED_PER_TICK


def test_new_leader_adopts_leases_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks_leases, "TAKEN_IN_PER_TICK", 4)
    cluster = LockCluster()
    ann = cluster.join("n1")
    for lease in range(40):
        ann.open(TTL_MS, lease)
    cluster.transfer(cluster.followers()[0])
    start = cluster.now_ms
    cluster.run_until(lambda: not list(cluster.leader_replica(SHARD).machine[LockMachine].leases()))
    assert COUNTED_MS + 9 * TICK_MS <= cluster.now_ms - start <= COUNTED_MS + 14 * TICK_MS
