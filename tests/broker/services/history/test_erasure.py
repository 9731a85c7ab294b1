"""Tests of erasing runs and last errors, on replicas that run in one process."""

import random

import pytest

from broker import protocol as p
from broker.errors import Code, Refused
from broker.services.history import blocks, erasure, maintenance
from broker.services.history.eraser import Eraser
from broker.wire import commands as c
from broker.wire.erasure import Source
from broker.wire.task_ends import EndState, KeptMessage
from broker.wire.tasks import COARSE_MS, DAY_MS, FINE_MS
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.erasing import erase, find, live_data, start_erasure
from tests.broker.services.history.support import assert_replicas_agree, ids
from tests.broker.services.history.task_cluster import TaskCluster, end

ANN = "ann@example.com"


@pytest.fixture(autouse=True)
def small_blocks_and_pages(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 20)
    monkeypatch.setattr(maintenance, "PAGE_BYTES", 200)


def failure(id, message, task="shop.pay", **more):
    return end(task, EndState.FAILURE, id, error="ValueError", message=message, **more)


def fill(cluster, worker, rounds=6):
    """Record runs in many blocks and pages. Return the IDs of those that do not mention Ann."""
    others = []
    for round in range(rounds):
        ends = [end(id=f"{round}-{n}", arguments=f"('jo{ANN}',)") for n in range(15)]
        ends.append(failure(f"{round}-f", "no stock", "shop.pack"))
        others += [each.task_id for each in ends]
        worker.run([*ends, failure(f"{round}-ann", f"cannot reach {ANN}")])
        cluster.advance_clock(COARSE_MS)
        cluster.run(25)
    return others[::-1]


def has_ann(cluster) -> bool:
    return ANN.encode() in live_data(cluster).replace(f"jo{ANN}".encode(), b"")


def test_erased_runs_leave_no_trace_and_counts_are_kept():
    cluster = TaskCluster()
    began_ms, worker = cluster.unix_ms, cluster.worker()
    others = fill(cluster, worker)
    machine = cluster.machine()
    assert machine.history.ids and machine.history.rows and has_ann(cluster)
    assert machine.numbers.fine.pages and machine.numbers.coarse.pages

    erase(cluster, worker, text=ANN)
    assert not has_ann(cluster)
    assert ids(worker) == others and worker.tasks.size().tasks == len(others)
    assert [(each.cause, each.count) for each in worker.tasks.failures()] == [
        ("ValueError: no stock", 6)
    ]
    counted = {each.task: each for each in worker.tasks.numbers(began_ms, step_ms=COARSE_MS).tasks}
    assert (counted["shop.pay"].runs, counted["shop.pay"].last_failure.message) == (96, "")
    assert counted["shop.pack"].last_failure.message == "no stock"
    assert_replicas_agree(cluster)


def test_last_errors_are_erased_after_history_has_been_deleted():
    cluster = TaskCluster()
    worker = cluster.worker()
    fill(cluster, worker)
    worker.tasks.keep(keep_ms=0)
    cluster.run_until(lambda: not worker.tasks.size().tasks)
    assert has_ann(cluster)
    assert not find(worker, Source.LAST_ERRORS, text=ANN, queue="q")
    assert not find(worker, Source.LAST_ERRORS, text=ANN, states=(EndState.SUCCESS,))
    erase(cluster, worker, text=ANN)
    assert not has_ann(cluster) and b"no stock" in live_data(cluster)


def test_last_error_older_than_all_statistics_is_erased():
    cluster = TaskCluster(hours_ago=24 * 9)
    worker = cluster.worker()
    worker.run([failure("old", ANN)])
    for _ in range(3):
        cluster.advance_clock(3 * DAY_MS)
        worker.run([end()])
    cluster.run(25)
    assert not ids(worker, text=ANN) and has_ann(cluster)
    erase(cluster, worker, text=ANN)
    assert not has_ann(cluster)


def test_last_error_of_erased_run_is_erased_although_it_does_not_match():
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run([failure("a", "Ann Lee has moved", arguments=f"('{ANN}',)")])
    erase(cluster, worker, text=ANN)
    assert b"Ann Lee" not in live_data(cluster)


@pytest.mark.parametrize("filler", [0, 40])
def test_phrase_is_found_in_tracebacks_and_stored_messages(filler):
    def kept(body):
        return KeptMessage("", "q", 0, p.encode_content(p.Content({}, {"id": "x"}, body)))

    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run(
        [
            failure("traceback", "", traceback=f"KeyError: '{ANN}'"),
            failure("message", "", kept=kept(b'[["Ann@example.com"], {}, {}]')),
            failure("other", "", kept=kept(b'[["joann@example.com"], {}, {}]')),
            *(end() for _ in range(filler)),
        ]
    )
    assert len(cluster.machine().history.ids) == filler // 20
    assert [run.task_id for run in find(worker, Source.RUNS, text=ANN)] == ["message", "traceback"]


def test_erasure_cannot_reach_another_virtual_host():
    cluster = TaskCluster()
    worker, stranger = cluster.worker(), cluster.worker(vhost="other")
    fill(cluster, worker, 2)
    before = ids(worker)
    assert not find(stranger, Source.RUNS, text=ANN) + find(stranger, Source.LAST_ERRORS, text=ANN)
    errors = tuple(
        (1, run.task, run.ended_ms) for run in find(worker, Source.LAST_ERRORS, text=ANN)
    )
    stranger.call(lambda seq: p.EraseRuns(seq, tuple((1, n) for n in range(100)), errors))
    cluster.run_until(lambda: not stranger.tasks.size().erasures_pending)
    assert ids(worker) == before and len(find(worker, Source.LAST_ERRORS, text=ANN)) >= 2


def test_block_and_page_packed_before_erasure_do_not_restore_its_data():
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run([failure("ann", ANN)])
    cluster.advance_clock(FINE_MS)
    worker.run([end(id="other")])
    machine = cluster.machine()
    closed = list(machine.numbers.fine.closed)
    late = [
        blocks.seal_command(1, machine.history.rows),
        c.NumbersSeal(FINE_MS, closed[0][0], 1, maintenance._packed(closed)),
    ]
    erase(cluster, worker, text=ANN)
    for command in late:
        cluster.leader_replica(1).submit(command)
    assert not has_ann(cluster)
    worker.run([end(id="later")] * 40)
    assert len(machine.history.ids) == 2 and worker.tasks.size().tasks == 41


def test_new_leader_completes_erasure(monkeypatch):
    cluster = TaskCluster(replay_commands_max=200, log_bytes_max=5000)
    worker = cluster.worker(cluster.followers()[0])
    others = fill(cluster, worker)
    steps, step = [], Eraser.step
    with monkeypatch.context() as patch:
        patch.setattr(
            Eraser,
            "has_work",
            property(
                lambda e: len(steps) < 2 and e._machine.erasures.pending and not e._is_in_flight
            ),
        )
        patch.setattr(Eraser, "step", lambda eraser: steps.append(step(eraser)))
        start_erasure(worker, text=ANN)
        assert has_ann(cluster) and worker.tasks.size().erasures_pending == 1
        cluster.start(cluster.leader_of(1))
    cluster.run(100)
    assert not has_ann(cluster) and ids(worker) == others
    assert_replicas_agree(cluster)


@pytest.mark.slow
def test_restored_backup_keeps_replaced_blocks_and_completes_pending_erasure(monkeypatch, tmp_path):
    old = TaskCluster(replay_commands_max=200, log_bytes_max=5000)
    worker = old.worker()
    others = fill(old, worker)
    erase(old, worker, task_id="0-0")
    others.remove("0-0")
    with monkeypatch.context() as patch:
        patch.setattr(Eraser, "has_work", False)
        start_erasure(worker, text=ANN)
        assert has_ann(old)
        take_backup(old, tmp_path / "backup")
    new = restore_cluster(tmp_path / "backup")
    worker = new.worker()
    new.run_until(lambda: not worker.tasks.size().erasures_pending)
    assert not has_ann(new) and ids(worker) == others
    assert_replicas_agree(new)


def test_erasures_wait_while_disk_is_nearly_full_and_are_limited(monkeypatch):
    monkeypatch.setattr(erasure, "PENDING_MAX", 2)
    cluster = TaskCluster()
    worker = cluster.worker()
    fill(cluster, worker, 2)
    with monkeypatch.context() as patch:
        patch.setattr("broker.core.cluster.cluster.Cluster.is_disk_critical", lambda _: True)
        start_erasure(worker, text=ANN)
        start_erasure(worker, task="pack")
        with pytest.raises(Refused, match="2 erasures are pending") as rejected:
            start_erasure(worker, task="pay")
        assert rejected.value.code == Code.RESOURCE_EXHAUSTED and has_ann(cluster)
    cluster.run_until(lambda: not worker.tasks.size().erasures_pending)
    assert not has_ann(cluster) and len(ids(worker)) == 30


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_history_matches_a_model_through_erasures_trims_and_restarts(seed):
    cluster = TaskCluster(hours_ago=24, replay_commands_max=200, log_bytes_max=5000)
    rng, model = random.Random(seed), []
    cluster.worker(queues=()).tasks.keep(keep_ms=4 * 3_600_000)
    for round in range(12):
        worker = cluster.worker(f"n{round % 3 + 1}")
        ends = [
            end(id=f"{round}-{n}", key=f"k{rng.randrange(6)}") for n in range(rng.randrange(1, 60))
        ]
        worker.run(ends)
        model += [(cluster.unix_ms, each.task_id, each.key) for each in ends]
        key = f"k{rng.randrange(6)}"
        erase(cluster, worker, key=key)
        model = [run for run in model if run[2] != key and run[0] > cluster.unix_ms - 4 * 3_600_000]
        assert ids(worker) == [id for _, id, _ in reversed(model)]
        assert worker.tasks.size().tasks == len(find(worker, Source.RUNS, since_ms=1))
        worker.send(p.Goodbye())
        cluster.advance_clock(5_000_000)
        if rng.random() < 0.4:
            cluster.start(cluster.leader_of(1))
        cluster.run(60)
    assert cluster.machine().history.lowest > 1
    assert_replicas_agree(cluster)


def test_invalid_erasures_are_rejected():
    worker = TaskCluster().worker()
    with pytest.raises(Refused, match="shard 0 has no task history"):
        worker.call(lambda seq: p.EraseRuns(seq, ((0, 1),), ()))
    with pytest.raises(Refused, match="requires `text`"):
        find(worker, Source.RESULTS, task="pay")
