"""Tests that finding a task costs the same, however many messages and queues there are."""

import pytest

from broker import protocol as p
from broker.services.queues import state_view, task_keys, views
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Outcome
from tests.broker.services.queues.clusters import BrowsingCluster, RemovalCluster, payload
from tests.broker.three_nodes import write_older_logs


@pytest.fixture
def backlog(monkeypatch: pytest.MonkeyPatch) -> BrowsingCluster:
    """Return a cluster with 100 waiting tasks, of which a node indexes ten per step."""
    for module in (task_keys, views):
        monkeypatch.setattr(module, "INDEX_STEP", 10)
        monkeypatch.setattr(module, "UNINDEXED_MAX", 5)
    monkeypatch.setattr(task_keys, "SCANNED_MAX", 0)
    shop = BrowsingCluster()
    for id in map(str, range(100)):
        shop.publish(payload(id=id), key=p.task_key(id))
    return shop


def unindexed(shop: BrowsingCluster) -> set[int]:
    views = [each.shards[1].machine[QueueMachine].view for each in shop.engines.values()]
    return {each.task_keys.unindexed for each in views}


def test_every_replica_indexes_backlog_in_steps(backlog: BrowsingCluster) -> None:
    backlog.run(3)
    assert all(70 <= count < 100 for count in unindexed(backlog))
    backlog.run(15)
    assert unindexed(backlog) == {0}


def test_lookup_waits_for_index_instead_of_scanning_backlog(
    backlog: BrowsingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(task_keys.TaskKeyLog, "_search")
    assert backlog.send(p.FindTasks(999, ("99",))) == []
    backlog.run_until(lambda: any(isinstance(each, p.Replied) for each in backlog.told))
    (reply,) = [each for each in backlog.told if isinstance(each, p.Replied)]
    assert [(task, queue, state) for task, queue, _, state in reply.value] == [("99", "q", "ready")]


def test_revocation_does_not_wait_for_index(backlog: BrowsingCluster) -> None:
    keys = tuple(map(p.task_key, ("0", "50", "99")))
    assert tuple(backlog.ask(p.RevokeTasks, keys)) == (3, 0)


def test_lookup_among_many_queues_examines_only_those_of_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop = BrowsingCluster()
    for name in map(str, range(100)):
        shop.ask(p.DeclareQueue, name)
        shop.publish(payload(id=name), queue=name, key=p.task_key(name))
    shop.ask(p.DeclareExchange, "both", "fanout")
    for name in ("7", "8"):
        shop.ask(p.BindQueue, name, "both", "")
    shop.ask(p.Publish, "both", "", True, 0, {"key": p.task_key("twice")}, payload(id="twice"))
    done = shop.ask(p.FetchMessage, "9")
    shop.ask(p.SettleMessages, done.shard, done.queue, int(Outcome.ACK), (done.id,))
    examined, describe = [], state_view.describe_message
    monkeypatch.setattr(
        state_view, "describe_message", lambda *args: examined.append(args) or describe(*args)
    )
    found = shop.ask(p.FindTasks, ("3", "twice", "9", "missing"))
    assert [row[:2] for row in found] == [["3", "3"], ["twice", "7"], ["twice", "8"]]
    assert len(examined) <= 4


@pytest.mark.parametrize("state", ["ready", "checked_out"])
def test_lookup_among_many_queues_finds_revoked_member_of_deleted_queue(
    monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    write_older_logs(monkeypatch)
    shop = RemovalCluster()
    shop.leave(shop.consumer())
    shop.send("a", group="g")
    shop.ask(p.RevokeTasks, (p.task_key("a"),))
    shop.ask(p.DeleteQueue, "q")
    shop.ask(p.DeclareQueue, "q")
    if state == "checked_out":
        assert shop.got(shop.consumer(), outcome=None)
    expected = shop.ask(p.FindTasks, ("a",))
    assert [(task, queue, seen) for task, queue, _, seen in expected] == [("a", "q", state)]
    monkeypatch.setattr(state_view, "SEARCHED_QUEUES_MAX", 0)
    assert shop.ask(p.FindTasks, ("a",)) == expected
