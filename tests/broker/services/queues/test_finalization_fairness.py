"""Tests that a steady stream of removed tasks does not starve the finalization of others."""

import pytest

from broker import protocol as p
from broker.services.queues.finalize import leader as end_sorting
from broker.wire.commands import Outcome
from broker.wire.queues import Ending
from tests.broker.services.queues.clusters import SAME, RemovalCluster, message_id
from tests.broker.three_nodes import write_older_logs

PURGED = 40


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(end_sorting, "BATCH_MAX", 4)


def purged_shop(**headers: object) -> RemovalCluster:
    shop = RemovalCluster()
    shop.send("first", options={**SAME, "dedup_ms": 600_000}, ignore_result=True)
    shop.send(*map(str, range(PURGED - 1)), **headers)
    shop.ask(p.PurgeQueue, "q")
    return shop


def revoked(shop: RemovalCluster) -> int:
    return shop.ann.tasks.numbers(shop.cluster.unix_ms - 600_000).total.states.get("revoked", 0)


def test_purged_tasks_are_recorded_while_duplicates_arrive() -> None:
    shop = purged_shop(ignore_result=True)
    for number in range(PURGED):
        shop.send(f"duplicate-{number}", options=SAME, ignore_result=True)
        shop.cluster.run(1)
    assert revoked(shop) == PURGED


def test_deleted_task_is_recorded_without_waiting_for_purged_tasks() -> None:
    shop = purged_shop(ignore_result=True)
    shop.send("single")
    shop.ask(p.RemoveMessages, "q", (message_id(shop, "single"),))
    shop.cluster.run(2)
    ids = [run.task_id for run in shop.ann.tasks.runs()]
    assert "single" in ids and len(ids) < PURGED


def test_backlog_of_merged_calls_does_not_delay_recording_of_purged_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(end_sorting, "BATCH_MAX", 1)
    shop = RemovalCluster()
    shop.send("first", *(f"duplicate-{n}" for n in range(30)), options=SAME)
    shop.cluster.run(40)
    shop.send("a", "b")
    shop.ask(p.PurgeQueue, "q")  # Purging the first call makes 30 wake-ups due, one per tick.
    shop.cluster.run(10)
    assert revoked(shop) == 3


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_purged_tasks_reach_worker_while_others_are_deleted(
    is_upgraded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each replica picks the next task, so an older log must replay in its original order."""
    if not is_upgraded:
        write_older_logs(monkeypatch)
    shop = purged_shop()
    shop.cluster.run(20)
    worker, endings = shop.consumer(window=1), []
    for number in range(16):
        task = f"deleted-{number}"
        shop.send(task)
        shop.ask(p.RevokeTasks, (p.task_key(task),))
        endings += [ending for _, ending, _ in shop.got(worker, Outcome.ACK)]
    later = endings[1:]
    assert Ending.WITHDRAWN in later
    assert later.count(Ending.PURGED) >= 4 if is_upgraded else Ending.PURGED not in later
    shop.bodies()
