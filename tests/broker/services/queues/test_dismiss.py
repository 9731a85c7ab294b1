"""Tests that a dismissed task leaves its queue without being delivered, finalized or recorded."""

import pytest

from broker import protocol as p
from broker.actions.catalog import ALL
from broker.errors import Refused
from broker.wire import commands as c
from broker.wire.queues import Ending
from tests.broker.services.history.task_cluster import HOUR_MS
from tests.broker.services.queues.clusters import SAME, RemovalCluster
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE, UniqueShard
from tests.broker.services.queues.unique.walk import Walk


def dismiss(shop: RemovalCluster, *ids: str) -> int:
    return shop.ask(p.DismissTasks, tuple(map(p.task_key, ids)))


def test_waiting_tasks_are_dismissed_without_a_trace() -> None:
    shop = RemovalCluster()
    shop.send("ready", "kept")
    shop.send("member", group="g")
    shop.send("scheduled", options={"not_before_ms": shop.cluster.unix_ms + HOUR_MS})
    assert dismiss(shop, "ready", "member", "scheduled", "unknown") == 3
    assert dismiss(shop, "ready") == 0
    assert shop.got(shop.consumer()) == [("kept", 0, "")]
    assert shop.history() == [] and shop.bodies() == 0


def test_tasks_that_wait_for_finalization_are_dismissed() -> None:
    shop = RemovalCluster()
    first = shop.consumer()
    shop.send("lost", "also lost")
    shop.got(first, c.Outcome.BEGUN)
    shop.leave(first)
    shop.send("revoked")
    shop.send("member", group="g")
    shop.ask(p.RevokeTasks, (p.task_key("revoked"), p.task_key("member")))
    shop.send("winner", "merged", options=SAME)
    shop.cluster.run(6)
    assert dismiss(shop, "lost", "revoked", "member", "winner") == 5
    assert shop.got(shop.consumer()) == [("also lost", Ending.LOST, "")]
    assert shop.bodies() == 0


def test_task_of_a_deleted_queue_is_dismissed() -> None:
    shop = RemovalCluster()
    shop.send("a")
    shop.ask(p.DeleteQueue, "q")
    assert dismiss(shop, "a") == 1
    shop.ask(p.DeclareQueue, "q")
    assert shop.got(shop.consumer()) == [] and shop.bodies() == 0


def test_task_in_flight_or_in_another_virtual_host_is_kept() -> None:
    shop = RemovalCluster()
    worker = shop.consumer(window=1)
    shop.send("in flight", "waiting")
    shop.got(worker, None)
    other = shop.cluster.worker(queues=(), vhost="other")
    assert other.call(lambda seq: p.DismissTasks(seq, (p.task_key("waiting"),))) == 0
    assert dismiss(shop, "in flight") == 0
    shop.leave(worker)
    assert shop.got(shop.consumer()) == [("in flight", 0, ""), ("waiting", 0, "")]


def test_too_many_keys_are_rejected() -> None:
    with pytest.raises(Refused, match="keys"):
        RemovalCluster().ask(p.DismissTasks, tuple(range(1001)))


@pytest.mark.parametrize(("selected", "left"), [(2, []), (1, [2]), (0, [1, 2])])
def test_older_calls_of_a_unique_task_are_dismissed_with_it(selected: int, left: list[int]) -> None:
    queue = UniqueShard()
    calls = queue.call_many([1, 1, 1])
    queue.apply(c.Dismiss(*queue.head(PUBLISHER), (calls[selected],), ""))
    assert [at for at, id in enumerate(calls) if queue.queues.holds(QUEUE, id)] == left
    assert not any(map(queue.fate, calls))


def test_no_two_actions_share_a_command_or_a_route() -> None:
    assert len({each.command for each in ALL}) == len(ALL)
    assert len({(each.method, each.path) for each in ALL}) == len(ALL)


@pytest.mark.parametrize("seed", range(12))
def test_dismissing_unique_calls_loses_no_other_call(seed: int) -> None:
    """The walk checks the queue's invariants and each call's fate after every entry."""
    walk = Walk(seed)
    queue = walk.queue
    for _ in range(12):
        for _ in range(5):
            walk.step()
        ids = {id for id in walk.calls if walk.random.random() < 0.3}
        unique_ids = {walk.calls[id] for id in ids} - {None}
        walk.finished |= ids | {id for id, each in walk.calls.items() if each in unique_ids}
        walk.apply(c.Dismiss(*queue.head(PUBLISHER), tuple(ids), ""))
        departing = {each.id for each in queue.queues._state.transfers.by_number.values()}
        left = ids - {*queue.running, *departing}
        assert not any(queue.fate(id) or queue.queues.holds(QUEUE, id) for id in left)
    walk.drain()
