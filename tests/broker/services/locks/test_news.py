"""Tests that lock outcomes are pushed to clients, and can be polled if a notification is lost."""

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.protocol import decode_answers, join_answers
from broker.services.locks import leases
from broker.wire.locks import LockOutcome, Mode
from broker.wire.peers import AnyRecord, ConfirmRecord, Relay, ReplyRecord, decode_peer_frame
from tests.broker.lock_cluster import SHARD, LockClient, LockCluster
from tests.broker.three_nodes import NODES, drop_records

GRANTED, WAITING = LockOutcome.GRANTED, LockOutcome.WAITING
MINUTE = 60_000


class RecordingCluster(LockCluster):
    """A cluster that records all peer traffic, frame by frame."""

    def __init__(self) -> None:
        super().__init__()
        self.frames: list[tuple[str, str, list[AnyRecord]]] = []
        self.on_frame = self._note

    def _note(self, source: str, target: str, frame: bytes) -> bytes:
        self.frames.append((source, target, decode_peer_frame(frame).records))
        return frame


def joined(cluster: LockCluster, *nodes: str) -> list[LockClient]:
    parties = [cluster.join(node) for node in nodes]
    for party in parties:
        party.open(MINUTE)
    return parties


def is_news(record: AnyRecord) -> bool:
    if not isinstance(record, Relay):
        return False
    return any(isinstance(a, p.LockNews) for a in decode_answers(join_answers(record.answers)))


@pytest.mark.parametrize("node", NODES)
@pytest.mark.parametrize("other", NODES)
def test_waiter_is_granted_released_lock(node: str, other: str) -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, node, other)
    outcome, token, count, cycle = ann.acquire()
    assert (outcome, count, cycle) == (GRANTED, 1, None)
    assert bob.acquire()[0] == WAITING
    assert ann.release(token=token) == [0, Mode.EXCLUSIVE]
    ((request, told, later),) = bob.news
    assert (request, told, later > token) == (bob.seq, GRANTED, True)
    assert not ann.news


def test_release_reply_and_next_grant_share_one_frame() -> None:
    cluster = RecordingCluster()
    own = cluster.followers()[0]
    ann, bob = joined(cluster, own, own)
    ann.acquire()
    bob.acquire()
    cluster.frames.clear()
    ann.release()
    (released,) = [records for *_, records in cluster.frames if any(map(_is_reply, records))]
    assert any(map(is_news, released))


def _is_reply(record: AnyRecord) -> bool:
    return isinstance(record, ReplyRecord)


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_acquire_costs_same_iterations_and_frames_as_publish(place: str) -> None:
    """The queue and the locks share a shard, the only one besides the metadata shard."""
    cluster = RecordingCluster()
    leader = cluster.leader_of(SHARD)
    (ann,) = joined(cluster, leader if place == "leader" else cluster.followers()[0])
    ann.ask(p.DeclareQueue(ann.next(), "q"))

    def cost(operation: p.AnyOperation) -> tuple[dict[str, int], list[tuple[str, str]]]:
        before = {name: engine.counters.turns for name, engine in cluster.engines.items()}
        cluster.frames.clear()
        ann.ask(operation)
        assert ann.seq in ann.answers
        turns = {n: e.counters.turns - before[n] for n, e in cluster.engines.items()}
        return turns, [(source, target) for source, target, _ in cluster.frames]

    for _ in range(3):
        published = cost(p.Publish(ann.next(), "", "q", False, 0, None, b"body"))
        acquired = cost(ann.acquire_operation(f"l{ann.seq}"))
        assert acquired == published
    assert any(
        isinstance(r, ConfirmRecord | ReplyRecord)
        for *_, records in cluster.frames
        for r in records
    ) == (place == "follower")


@pytest.mark.parametrize("how", ["lost", "leader"])
def test_lost_grant_notification_is_recovered_by_polling(how: str) -> None:
    cluster = LockCluster()
    if how == "leader":
        cluster.transfer("n2")  # a node without clients in this test
    own = next(n for n in NODES if n != cluster.leader_of(SHARD))
    ann, bob = joined(cluster, own, own)
    ann.acquire()
    bob.acquire()
    request = bob.seq
    lost: list[AnyRecord] = []

    def is_lost(record: AnyRecord) -> bool:
        if is_news(record):
            lost.append(record)
            return True
        return False

    cluster.on_frame = lambda source, target, frame: drop_records(frame, is_lost)
    assert bob.query_requests(request) == [[WAITING, 0, None]]
    ann.release()
    assert lost and not bob.news
    cluster.heal()
    if how == "leader":
        before = len(bob.heard)
        cluster.transfer(next(n for n in NODES if n not in (own, cluster.leader_of(SHARD))))
        shards = [a.shard for a in bob.heard[before:] if isinstance(a, p.Resync)]
        assert SHARD in shards
    ((outcome, token, cycle),) = bob.query_requests(request)
    assert (outcome, cycle) == (GRANTED, None) and token
    assert bob.query_requests(request, request + 1000) == [
        [GRANTED, token, None],
        [LockOutcome.UNKNOWN, 0, None],
    ]


def test_grant_during_disconnect_is_recovered_by_polling() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    ann.acquire()
    bob.acquire()
    request = bob.seq
    cluster.lose("n2", bob.identity)
    ann.release()
    assert not bob.news
    bob.heard.clear()
    bob.connect()
    assert bob.query_requests(request)[0][0] == GRANTED


def test_timeout_and_break_are_reported_with_their_outcome() -> None:
    cluster = LockCluster()
    ann, bob, eve = joined(cluster, *NODES)
    ann.acquire()
    assert bob.acquire(wait_ms=300)[0] == WAITING
    assert eve.acquire(wait_ms=0)[0] == LockOutcome.BUSY
    cluster.run(8)
    assert [news[1] for news in bob.news] == [LockOutcome.TIMEOUT]
    assert bob.query_requests(bob.seq)[0][0] == LockOutcome.TIMEOUT
    assert eve.ask(p.BreakLock(eve.next(), "", "l")) == 1
    assert [news[1] for news in ann.news] == [LockOutcome.BROKEN]


def test_deadlock_is_reported_to_request_that_closed_cycle() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n3")
    ann.acquire("a")
    bob.acquire("b")
    assert ann.acquire("b")[0] == WAITING
    outcome, token, count, cycle = bob.acquire("a")
    assert (outcome, token, count) == (LockOutcome.DEADLOCK, 0, 0)
    assert {(step[0], step[3]) for step in cycle} == {(ann.session, "b"), (bob.session, "a")}
    bob.release("b")
    assert [news[1] for news in ann.news] == [GRANTED]


def test_poll_reply_with_many_cycles_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "TURNS_MAX", 3)
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    ended = []
    for name in ("a", "b"):
        ann.acquire(name)
        bob.acquire(f"{name}'")
        ann.acquire(f"{name}'")
        assert bob.acquire(name)[0] == LockOutcome.DEADLOCK
        ended.append(bob.seq)
        bob.release(f"{name}'")
    assert [len(cycle) for _, _, cycle in bob.query_requests(*ended)] == [2, 1]
    assert [len(cycle) for _, _, cycle in bob.query_requests(ended[1])] == [2]


def test_canceled_waiter_is_skipped() -> None:
    cluster = LockCluster()
    ann, bob, eve = joined(cluster, *NODES)
    ann.acquire()
    bob.acquire()
    request = bob.seq
    eve.acquire()
    assert bob.ask(p.CancelLock(bob.next(), "", request))[0] == LockOutcome.CANCELLED
    ann.release()
    assert not bob.news
    assert [news[1] for news in eve.news] == [GRANTED]
    assert bob.ask(p.CancelLock(bob.next(), "", 9999))[0] == LockOutcome.UNKNOWN


def test_lock_can_be_upgraded_and_downgraded() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    first = ann.acquire(mode=Mode.SHARED)[1]
    assert bob.acquire(mode=Mode.SHARED)[0] == GRANTED
    assert ann.ask(p.ConvertLock(ann.next(), "", "l", 1, Mode.EXCLUSIVE, -1))[0] == WAITING
    request = ann.seq
    bob.release()
    ((told, outcome, token),) = ann.news
    assert (told, outcome) == (request, GRANTED)
    assert token > first
    assert ann.ask(p.ConvertLock(ann.next(), "", "l", 1, Mode.SHARED, 0))[:2] == [GRANTED, token]
    assert bob.acquire(mode=Mode.SHARED, wait_ms=0)[0] == GRANTED


def test_semaphore_grants_permits_up_to_limit() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    permit = {"mode": Mode.PERMIT, "limit": 2, "wait_ms": 0}
    assert [ann.acquire("s", agent=n, **permit)[0] for n in (1, 2)] == [GRANTED, GRANTED]
    assert bob.acquire("s", **permit)[0] == LockOutcome.BUSY
    ann.release("s")
    assert bob.acquire("s", **permit)[0] == GRANTED


def test_closing_lease_releases_its_locks() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    ann.acquire()
    bob.acquire()
    ann.close()
    assert [news[1] for news in bob.news] == [GRANTED]
    assert isinstance(ann.answers[ann.seq], p.Confirmed)


def test_release_by_non_holder_is_rejected_and_names_holder() -> None:
    cluster = LockCluster()
    ann, bob = joined(cluster, "n1", "n2")
    ann.acquire()
    assert bob.release() is None
    code, text = bob.last_rejection()
    assert code == Code.PRECONDITION_FAILED
    assert str(ann.session) in text


def test_invalid_operation_is_rejected_without_log_entry() -> None:
    cluster = LockCluster()
    (ann,) = joined(cluster, "n2")
    before = cluster.leader_replica(SHARD).raft.last_index
    assert ann.open(499, 2) is None
    code, text = ann.last_rejection()
    assert (code, text.split()[:2]) == (Code.INVALID_ARGUMENT, ["ttl_ms", "499"])
    assert cluster.leader_replica(SHARD).raft.last_index == before


def test_domains_are_spread_over_data_shards() -> None:
    cluster = LockCluster(shards=8)
    ann = cluster.join("n1")
    shards = {ann.ask(p.OpenLease(ann.next(), f"domain {n}", 1, MINUTE)) for n in range(40)}
    assert shards == set(range(1, 8))
