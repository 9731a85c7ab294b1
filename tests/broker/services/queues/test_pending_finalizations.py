"""Tests for finalizing and recording tasks that leave their queue without having run."""

import uuid
from types import SimpleNamespace

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Code, Refused
from broker.services.queues import machine, queue_base
from broker.services.queues.finalize import leader as end_sorting
from broker.services.queues.finalize import pending as unended
from broker.services.queues.finalize.pending import HOUR_MS, IN_FLIGHT_MAX, OVERTAKING_MAX
from broker.services.queues.reconciler import QueueReconciler
from broker.wire import commands as c
from broker.wire.commands import Outcome
from broker.wire.features import Release
from broker.wire.queues import ENDS_TASKS, Ending, QueueTally
from tests.broker.services.queues.clusters import ALONE, NEW, SAME, RemovalCluster, message_id
from tests.broker.services.queues.machines import machine as new_machine
from tests.support.traced import events_of

DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
WHO = "guest@web1"


REMOVALS = {
    "purge": (lambda s: s.ask(p.PurgeQueue, "q"), Ending.PURGED, f"purged by {WHO}"),
    "delete": (
        lambda s: s.ask(p.RemoveMessages, "q", (message_id(s, "a"),)),
        Ending.DELETED,
        f"deleted by {WHO}",
    ),
    "revoke": (
        lambda s: s.ask(p.RevokeTasks, (p.task_key("a"),)),
        Ending.WITHDRAWN,
        f"revoked by {WHO}",
    ),
    "delete the queue": (
        lambda s: (s.ask(p.DeleteQueue, "q"), s.ask(p.DeclareQueue, "q")),
        Ending.QUEUE_DELETED,
        f"deleted with its queue by {WHO}",
    ),
}


@pytest.mark.parametrize("is_scheduled", [False, True])
@pytest.mark.parametrize("how", REMOVALS)
def test_removed_task_is_recorded_and_finalized_by_first_worker(how, is_scheduled) -> None:
    remove, ending, why = REMOVALS[how]
    shop = RemovalCluster()
    shop.send("a", options={"not_before_ms": shop.cluster.unix_ms + HOUR_MS * is_scheduled})
    remove(shop)
    assert shop.history() == [("a", "revoked", why)]
    assert shop.tally() == QueueTally(unended=1) and shop.bodies() == 1
    assert shop.ask(p.FindTasks, ("a",)) == []
    assert shop.ask(p.FindTasks, ("a",), True)[0][3:] == ["ending", ending, WHO]
    worker = shop.consumer()
    assert shop.got(worker, None) == [("a", ending, WHO)]
    assert shop.tally() == QueueTally(consumers=1, unended=1) and shop.bodies() == 1
    worker.settle(shop.last, ends=[b"\x93\xa1t\xa1a\x04"])
    assert shop.bodies() == 0 and len(shop.history()) == 1


def test_expired_and_dropped_tasks_do_not_count_toward_queue_length() -> None:
    shop = RemovalCluster({"x-max-length": 1})
    shop.send("old", options={"ttl_ms": 0})
    shop.send("first", "second")
    assert shop.history() == [
        ("first", "revoked", "dropped by a full queue"),
        ("old", "revoked", "expired"),
    ]
    assert (shop.tally().ready, shop.tally().unended) == (1, 2)
    assert sorted(shop.got(shop.consumer())) == [
        ("first", Ending.DROPPED, ""),
        ("old", Ending.EXPIRED, ""),
        ("second", 0, ""),
    ]


def test_finalization_is_delivered_only_to_capable_workers() -> None:
    shop = RemovalCluster()
    first = shop.consumer()
    shop.send("lost")
    shop.got(first, Outcome.BEGUN)
    shop.leave(first)
    shop.send("purged")
    shop.send("member", group="g")
    shop.ask(p.RevokeTasks, (p.task_key("member"),))
    assert shop.ask(p.PurgeQueue, "q") == 1
    assert shop.got(shop.consumer(None)) == []
    assert shop.ask(p.FetchMessage, "q") is None and shop.tally().ready == 0
    assert shop.bodies() == 3
    earlier = shop.consumer({ENDS_TASKS: True})
    assert shop.got(earlier) == [("lost", Ending.LOST, "")]
    assert sorted(shop.got(shop.consumer())) == [
        ("member", Ending.WITHDRAWN, WHO),
        ("purged", Ending.PURGED, WHO),
    ]


def test_paused_queue_delivers_finalizations() -> None:
    shop = RemovalCluster()
    worker = shop.consumer()
    shop.ask(p.PauseQueue, "q")
    shop.send("a")
    shop.ask(p.PurgeQueue, "q")
    shop.send("b")
    assert shop.got(worker) == [("a", Ending.PURGED, WHO)]


def test_pending_finalization_survives_worker_loss_and_leader_change() -> None:
    shop = RemovalCluster()
    shop.send("a")
    shop.ask(p.PurgeQueue, "q")
    shop.cluster.transfer(shop.cluster.followers()[0])
    first = shop.consumer()
    assert shop.got(first, None) == [("a", Ending.PURGED, WHO)]
    first.call(lambda seq: p.AttachSession(seq, 1, ()))
    assert shop.got(first, None) == [("a", Ending.PURGED, WHO)]
    shop.leave(first)
    assert shop.got(shop.consumer()) == [("a", Ending.PURGED, WHO)]
    assert len(shop.history()) == 1 and shop.bodies() == 0


def test_released_finalization_is_redelivered() -> None:
    """A worker releases it while its result backend is down, for example."""
    shop = RemovalCluster()
    shop.send("a")
    shop.ask(p.PurgeQueue, "q")
    worker = shop.consumer()
    for outcome in (Outcome.RELEASE, Outcome.ACK):
        assert shop.got(worker, outcome) == [("a", Ending.PURGED, WHO)]
    assert shop.bodies() == 0


def test_released_finalization_of_lost_task_is_offered_to_each_worker_in_turn() -> None:
    """Any of the workers may still be running the task, regardless of its free capacity."""
    shop = RemovalCluster()
    first = shop.consumer()
    shop.send("a")
    shop.got(first, Outcome.BEGUN)
    workers = [shop.consumer(window=window) for window in (10, 1000, 1)]
    shop.leave(first)
    for number in (1, 2, 0, 1):
        assert shop.got(workers[number], Outcome.RELEASE) == [("a", Ending.LOST, "")]
    assert shop.bodies() == 1


def test_removed_task_that_nothing_can_await_is_recorded_but_not_finalized() -> None:
    shop = RemovalCluster()
    shop.send("alone", ignore_result=True)
    shop.send("linked", ignore_result=True, body=ALONE.replace(b'"chain": null', b'"chain": [1]'))
    shop.send("member", ignore_result=True, group="g")
    for options in (None, {"key": 1}):
        shop.ask(p.Publish, "", "q", False, 0, options, b"no task")
    assert shop.ask(p.PurgeQueue, "q") == 5
    assert [id for id, *_ in shop.history()] == ["alone", "linked", "member"]
    assert [id for id, *_ in shop.got(shop.consumer())] == ["linked", "member"]
    assert shop.bodies() == 0


def test_finalizations_and_ready_tasks_do_not_starve_each_other() -> None:
    shop = RemovalCluster()
    shop.send(*map(str, range(400)))
    shop.ask(p.PurgeQueue, "q")
    shop.send(*(f"new{n}" for n in range(500)))
    shop.cluster.run(6)
    worker = shop.consumer(window=200)
    endings = [ending for _, ending, _ in shop.got(worker, None)]
    assert endings == [Ending.PURGED] * OVERTAKING_MAX + [0] * (200 - OVERTAKING_MAX)
    assert sum(bool(ending) for _, ending, _ in shop.got(shop.consumer())) == (
        IN_FLIGHT_MAX - OVERTAKING_MAX
    )


def test_revoked_members_share_allowance() -> None:
    shop = RemovalCluster()
    shop.leave(shop.consumer())
    shop.send(*(ids := [str(number) for number in range(150)]), group="g")
    shop.send("new")
    assert tuple(shop.ask(p.RevokeTasks, tuple(map(p.task_key, ids)))) == (150, 0)
    shop.cluster.run(6)
    worker = shop.consumer(window=200)
    endings = [ending for _ in range(3) for _, ending, _ in shop.got(worker)]
    assert endings[: endings.index(0)] == [Ending.WITHDRAWN] * OVERTAKING_MAX
    assert len(endings) == 151 and shop.bodies() == 0


def test_revoked_member_is_finalized_even_if_it_was_in_flight_or_parked() -> None:
    shop = RemovalCluster({"x-delivery-limit": 0})
    shop.send("parked", group="g")
    shop.got(plain := shop.consumer(None), Outcome.REQUEUE)
    shop.leave(plain)
    shop.send("in flight", group="g")
    worker = shop.consumer(window=1)
    assert shop.got(worker, None) == [("in flight", 0, "")]
    keys = p.task_key("parked"), p.task_key("in flight")
    assert tuple(shop.ask(p.RevokeTasks, keys)) == (1, 1)
    worker.send(p.Goodbye())
    assert sorted(shop.got(shop.consumer())) == [
        ("in flight", Ending.WITHDRAWN, ""),
        ("parked", Ending.REVOKED, ""),
    ]
    assert shop.bodies() == 0


def test_removed_task_is_finalized_by_a_worker_that_comes_after_a_month() -> None:
    shop = RemovalCluster()
    shop.send("a")
    shop.ask(p.PurgeQueue, "q")
    shop.cluster.advance_clock(30 * 24 * HOUR_MS)
    assert shop.got(shop.consumer()) == [("a", Ending.PURGED, WHO)]


def test_removed_tasks_of_deleted_queue_are_kept_for_a_day() -> None:
    shop = RemovalCluster()
    shop.send("a", "b")
    shop.ask(p.DeleteQueue, "q")
    assert len(shop.history()) == 2 and shop.bodies() == 2
    shop.cluster.advance_clock(end_sorting.RETENTION_MS - HOUR_MS)
    assert shop.bodies() == 2
    shop.cluster.advance_clock(2 * HOUR_MS)
    assert shop.bodies() == 0


@pytest.mark.parametrize(
    ("module", "limit"),
    [(unended, "UNSORTED_MAX"), (machine, "WAITING_MAX")],
    ids=["new", "sorted"],
)
@pytest.mark.parametrize(("is_upgraded", "finalized"), [(True, 4), (False, 2)])
def test_removed_tasks_are_limited_only_until_the_upgrade_is_finalized(
    monkeypatch, module, limit, is_upgraded, finalized
) -> None:
    monkeypatch.setattr(module, limit, 2)
    shop = RemovalCluster({"x-max-length": 1}, older={} if is_upgraded else {"n3": Release.V0_5})
    shop.send("a", "b", "c", "d")
    shop.ask(p.PurgeQueue, "q")
    assert len(shop.got(shop.consumer())) == finalized


# --- dead letters -------------------------------------------------------------------------


def with_dead_letters() -> RemovalCluster:
    """Return a `RemovalCluster` with a dead-letter exchange, after its worker has left."""
    shop = RemovalCluster(DEAD)
    shop.leave(shop.consumer())
    return shop


def test_dead_letter_is_finalized_once_and_kept() -> None:
    shop = with_dead_letters()
    shop.ask(p.DeclareQueue, "dead")
    shop.send("a", options={"ttl_ms": 0})
    assert shop.history() == [("a", "revoked", "expired, and kept as a dead letter")]
    assert shop.got(shop.consumer()) == [("a", Ending.EXPIRED, "dead letter")]
    assert shop.ask(p.PurgeQueue, "dead") == 1
    assert len(shop.history()) == 1 and shop.bodies() == 0


@pytest.mark.parametrize("arguments", [NEW, None])
def test_dead_letter_with_consumer_is_not_finalized(arguments) -> None:
    shop = with_dead_letters()
    shop.ask(p.DeclareQueue, "dead")
    other = shop.consumer(arguments, name="dead")
    shop.send("a", options={"ttl_ms": 0})
    assert shop.got(other) == [("a", 0, "")]
    assert shop.history() == [] and shop.bodies() == 0


@pytest.mark.parametrize(("headers", "ends"), [({}, 0), ({"expires": "2020-01-01"}, 1)])
def test_dead_lettering_by_ttl_finalizes_only_tasks_with_expires_header(headers, ends) -> None:
    shop = RemovalCluster(DEAD)
    shop.ask(p.DeclareQueue, "dead")
    shop.send("a", options={"ttl_ms": 0}, **headers)
    assert len(shop.history()) == ends


def test_parked_task_is_finalized_unless_requeued_first() -> None:
    shop = with_dead_letters()
    shop.send("a", "b", options={"ttl_ms": 0})
    assert len(shop.history()) == 2 == shop.tally().parked
    shop.ask(p.WakeMessages, "q", (message_id(shop, "b"),))
    worker = shop.consumer()
    assert shop.got(worker, None) == [("a", Ending.EXPIRED, ""), ("b", 0, "")]
    assert shop.bodies() == 2
    worker.settle(shop.last)
    assert shop.tally() == QueueTally(parked=1, consumers=1)


# --- merged calls -------------------------------------------------------------------------


@pytest.mark.parametrize("first", ["a", str(uuid.UUID(int=17 << 70 | 5))])
def test_merged_call_is_finalized_after_first_call_leaves_queue(first: str) -> None:
    shop = RemovalCluster()
    shop.send(first, options=SAME)
    assert shop.bodies() == 1
    shop.send(first, "z", "z", options=SAME)
    shop.send("beat", options=SAME, beat_due="2026-01-01")
    assert shop.history() == [("z", "merged", f"merged into {first}")]
    assert shop.tally().ready == 1 and shop.bodies() == 2
    worker = shop.consumer()
    assert shop.got(worker, Outcome.BEGUN) == [(first, 0, "")]
    running = shop.last
    assert shop.got(worker) == []
    worker.settle(running, Outcome.ENDED)
    assert shop.got(worker, Outcome.REQUEUE) == [("z", Ending.MERGED, first)]
    assert worker.deliveries() == [] and shop.bodies() == 1
    assert shop.got(worker) == [("z", Ending.MERGED, first)]
    assert shop.last[0].count == 2 and shop.bodies() == 0


def test_merged_call_does_not_wait_for_parked_first_call() -> None:
    shop = RemovalCluster({"x-delivery-limit": 0})
    worker = shop.consumer()
    shop.send("a", "b", options=SAME)
    assert shop.got(worker, Outcome.REQUEUE) == [("a", 0, "")]
    assert shop.got(worker) == [("a", Ending.UNDELIVERABLE, "")]
    assert shop.got(worker) == [("b", Ending.MERGED, "a")] and shop.tally().parked == 1


def test_call_is_merged_into_first_call_of_its_deduplication_window(monkeypatch) -> None:
    monkeypatch.setattr(queue_base, "MERGED_MAX", 1)
    shop = RemovalCluster({"x-deduplication-window": 1000})
    shop.send("a", options=SAME)
    shop.cluster.advance_clock(2000)
    shop.send("b", "c", options=SAME)

    def publish(id):
        payload = p.encode_content(p.Content({}, {"task": "shop.pay", "id": id}, ALONE))
        shop.ask(p.Publish, "", "q", False, 0, {"key": p.task_key(id), **SAME}, payload)

    with pytest.raises(Refused) as raised:
        publish("beyond the limit")
    assert raised.value.code == Code.RESOURCE_EXHAUSTED
    publish("b")  # a repeated publish needs no record
    assert shop.history() == [("c", "merged", "merged into b")]


# --- replication --------------------------------------------------------------------------


def test_removed_tasks_are_not_finalized_in_older_log(monkeypatch) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(QueueReconciler, "_enable_finalization", lambda self, shard: None)
        shop = RemovalCluster()
        shop.send("a", "b", options=SAME)
        shop.ask(p.PurgeQueue, "q")
        shop.send("c")
        assert shop.history() == [] and shop.bodies() == 1
    shop.cluster.run_until(lambda: shop.queues.finalization_enabled)
    shop.ask(p.PurgeQueue, "q")
    assert [id for id, *_ in shop.history()] == ["c"]


def test_task_classified_by_two_leaders_is_recorded_once() -> None:
    shard = new_machine()
    counted: list[int] = []
    shard._context.ledger = SimpleNamespace(record_run_end=lambda *run: counted.append(run[2]))
    shard.apply(1, 1, [c.EndsBegin(), c.QueueCreate(1, 0, None, vhost="/", name="q")])
    ids = (c.command_id(2, 0), c.command_id(2, 1))
    sent = [c.Enqueue(7, n, 0, (1,), "", "", 0, {"key": n}, b"") for n in (1, 2)]
    shard.apply(2, 2, [*sent, c.Purge(7, 3, 0, 1)])
    sort = c.EndsSort("/", "q", ids, (b"1", b"2"), ids[:1])
    shard.apply(3, 3, [sort, sort])
    assert counted == list(ids)


def test_counting_marked_and_following_tasks_does_not_scan_them() -> None:
    def lines_of_queries(count: int) -> int:
        ends = unended.ShardFinalizations()
        pending = ends.get_or_create("/", "q")
        for id in range(count, 0, -2):
            pending.marked[id] = unended.MarkedMessage(Ending.WITHDRAWN, 0, 0, 0)
            pending.following[id - 1] = 0
        pending.marked.pop(4)
        pending.wake(5, 0)
        saved = msgspec.Raw(msgspec.msgpack.encode(unended.finalizations_state(ends)))
        restored = unended.restore_finalizations(saved, ends.keys).by_name["/", "q"]
        assert list(restored.marked) == list(pending.marked)
        for each in (pending, restored):
            each.between(2, 7, found := [])
            assert sorted(id for part in found for id in part) == [2, 3, 5, 6, 7]
            assert each.count_between(2, 7) == 5
        return events_of(lambda: pending.count_between(2, 7))["line"]

    assert lines_of_queries(20) == lines_of_queries(2000)
