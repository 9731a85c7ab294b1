"""Tests that task data survives a restore from a backup or a recovery from surviving disks."""

from pathlib import Path

import pytest

from broker import protocol as p
from broker.backup.surviving_disks import Disk, find_replicas
from broker.cli.node.recover import save
from broker.core.cluster.members.identity import founding_identity
from broker.services.history import maintenance
from broker.wire.commands import Outcome
from broker.wire.metadata import CLOSED_BY_RESTORE
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS, Ending
from broker.wire.task_ends import EndState, KeptMessage
from broker.wire.tasks import COARSE_MS, DAY_MS, TaskFilter
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.support import assert_replicas_agree
from tests.broker.services.history.task_cluster import TaskCluster, Worker, end


def recovered(old: TaskCluster, file: Path) -> None:
    disks = [Disk("n2", old.disks["n2"], founding_identity(old.configs["n2"]))]
    save(file, disks, find_replicas(disks), "some", lambda text: None)


def task_data(asker: Worker, since_ms: int) -> dict[str, object]:
    tasks = asker.tasks
    numbers = tasks.numbers(since_ms, step_ms=COARSE_MS)
    return {
        "runs": list(tasks.runs(tracebacks=True)),
        "messages": list(tasks.kept(TaskFilter(states=(EndState.FAILURE,)))),
        "failures": tasks.failures(),
        "numbers": (numbers.total, numbers.tasks, numbers.steps),
        "deploys": tasks.deploys(),
        "size": tasks.size(),
    }


@pytest.mark.slow
@pytest.mark.parametrize("back_up", [take_backup, recovered])
def test_restore_keeps_history_stats_deploys_and_pending_finalizations(
    back_up, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(maintenance, "PAGE_BYTES", 100)
    old = TaskCluster(replay_commands_max=200, log_bytes_max=20_000)
    began_ms, ann = old.unix_ms, old.worker()
    ann.tasks.keep(keep_ms=30 * DAY_MS)
    kept = KeptMessage("", "q", 0, b"its message")
    for round in range(3):
        ann.tasks.mark_deploy(f"1.{round}")
        failed = end(state=EndState.FAILURE, id=f"f{round}", error="KeyError", kept=kept)
        ann.run([failed, *(end(f"t{n % 5}", id=f"{round}-{n}", ran_us=n) for n in range(400))])
        old.advance_clock(COARSE_MS)
        old.run(25)
    ann.settle(ann.get(1), Outcome.BEGUN)
    ann.call(lambda seq: p.DeclareQueue(seq, "idle"))
    task = p.encode_content(p.Content({}, {"task": "shop.pay", "id": "purged"}, b""))
    ann.call(lambda seq: p.Publish(seq, "", "idle", False, 0, {"key": 1}, task))
    ann.call(lambda seq: p.PurgeQueue(seq, "idle"))
    old.run(25)
    machine = old.machine()
    assert len(machine.history.ids) == 2 and machine.history.rows and machine.numbers.coarse.pages
    assert old.leader_replica(1).storage.first_index() > machine.history.ids[0] >> 20
    before = task_data(ann, began_ms)
    assert len(before["runs"]) == 1204 and len(before["deploys"]) == 3
    back_up(old, tmp_path / "backup")

    new = restore_cluster(tmp_path / "backup")
    bob = new.worker(name="w2@web2")
    assert task_data(bob, began_ms) == before
    (gone,) = bob.tasks.gone_workers()
    assert (gone.worker, gone.reason, gone.lost) == ("w1@web1", CLOSED_BY_RESTORE, 1)
    bob.call(lambda seq: p.Consume(seq, 2, "idle", 10, arguments={ENDS_REMOVED: True}))
    ends = [(each.ending, each.payload) for each in bob.deliveries()]
    assert ends == [(Ending.LOST, b""), (Ending.PURGED, task)]
    bob.run([end(id="after")] * 400)
    assert bob.tasks.size().tasks == 1604 and len(new.machine().history.ids) == 3
    assert_replicas_agree(new)


def test_restore_counts_one_delivery_of_task_in_flight(tmp_path: Path) -> None:
    def consume(worker):
        arguments = {ENDS_REMOVED: True, ENDS_TASKS: True}
        worker.call(lambda seq: p.Consume(seq, 2, "orders", 4, arguments=arguments))

    old = TaskCluster()
    workers = [old.worker(name=f"w{number}@host") for number in range(5)]
    workers[0].call(lambda seq: p.DeclareQueue(seq, "orders", arguments={"x-delivery-limit": 3}))
    for worker in workers:
        consume(worker)
    task = p.encode_content(p.Content({}, {"task": "pay", "id": "a"}, b""))
    workers[0].call(lambda seq: p.Publish(seq, "", "orders", False, 0, {"key": 1}, task))
    old.run(25)
    take_backup(old, tmp_path / "backup")
    new = restore_cluster(tmp_path / "backup")
    consume(worker := new.worker(name="new@host"))
    new.run(5)
    assert [(each.count, each.ending) for each in worker.deliveries()] == [(2, 0)]


def test_restore_reports_no_idle_worker_as_dead(tmp_path: Path) -> None:
    old = TaskCluster()
    old.worker().run([end(id="done")])
    take_backup(old, tmp_path / "backup")
    new = restore_cluster(tmp_path / "backup")
    (gone,) = new.worker(name="w2@web2").tasks.gone_workers()
    assert gone.reason == CLOSED_BY_RESTORE
    assert not new.engines["n1"].status().tasks[1].workers
