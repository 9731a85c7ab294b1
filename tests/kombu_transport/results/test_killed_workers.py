"""Tests that results survive when an early-acknowledging worker is stopped or killed.

A worker starts its next task before the previous result is confirmed. When a task starts, the
results of earlier tasks in the same process must therefore be safe from a `kill -9`.
"""

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery, chord, group

from broker.client import Client
from broker.wire.queues import LOST_TASKS
from tests.kombu_transport.results.support import app_on_cluster, early_ack_worker
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

POOLS = [("solo", 1), ("prefork", 2), ("threads", 4), ("gevent", 8)]


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(single.url) as app,
    ):
        yield app


@pytest.mark.parametrize(("pool", "size"), POOLS)
def test_warm_shutdown_waits_for_unconfirmed_results(
    single: Cluster, app: Celery, tmp_path: Path, pool: str, size: int
) -> None:
    """The worker gets SIGTERM, and then the node dies before it has read the results."""
    path, gate = tmp_path / "lines", tmp_path / "gate"
    with early_ack_worker(
        single, tmp_path, app, f"warm-{pool}", pool=pool, concurrency=size
    ) as worker:
        worker.wait_ready()
        parts = [tasks.add.s(n, n) for n in range(20)]
        assert chord(parts, tasks.total.s())().get(timeout=30) == 380
        held = [tasks.hold.delay(str(path), n, str(gate)) for n in range(size)]
        eventually(lambda: len(lines_of(path)) == size, 20, "running tasks")
        assert worker.process is not None
        single.pause("n1")
        gate.touch()
        eventually(lambda: len(lines_of(path)) == 2 * size, 10, "ended tasks")
        worker.process.terminate()
        time.sleep(1.5)  # longer than the client's normal wait at process exit
        single.kill("n1")
        single.restart("n1")
        single.wait_ready()
        assert worker.process.wait(30) == 0
        assert [one.get(timeout=5) for one in held] == list(range(size))


@pytest.mark.parametrize("pool", ["solo", "prefork"])
def test_results_sent_before_process_is_killed_are_stored(
    single: Cluster, app: Celery, tmp_path: Path, pool: str
) -> None:
    """The last task kills its process immediately."""
    with early_ack_worker(single, tmp_path, app, f"kill-{pool}", pool=pool) as worker:
        worker.wait_ready()
        signatures = [*(tasks.add.si(n, n) for n in range(5)), tasks.die.si()]
        *results, _ = group(signatures)().results
        assert [one.get(timeout=10) for one in results] == [2 * n for n in range(5)]


def test_task_fails_if_result_is_lost_with_process_and_node(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The pool has already reported success, and the worker's main process survives."""
    path, gate = tmp_path / "lines", tmp_path / "gate"
    with early_ack_worker(single, tmp_path, app, "unstored", pool="prefork") as worker:
        worker.wait_ready()
        assert tasks.add.delay(1, 1).get(timeout=30) == 2  # opens the process's session
        held = tasks.hold.delay(str(path), 1, str(gate))
        eventually(lambda: lines_of(path), 20, "a running task")
        single.pause("n1")
        gate.touch()
        eventually(lambda: f"[{held.id}] succeeded" in worker.log(), 10, "the success")
        (child,) = psutil.Process(worker.process.pid).children()
        eventually(lambda: child.status() == psutil.STATUS_SLEEPING, 20, "an idle process")
        child.kill()
        single.kill("n1")
        single.restart("n1")
        single.wait_ready()
        with pytest.raises(WorkerLostError, match="before the result was stored"):
            held.get(timeout=30)
        eventually(lambda: single.queue("unstored").checked_out == 0, 10, "no task left")
        with Client(single.url) as client:
            assert [each.queue for each in client.find_tasks([held.id])[held.id]] == [LOST_TASKS]


def test_wait_until_sent_blocks_until_large_value_is_fully_written(
    single: Cluster, app: Celery
) -> None:
    """While the node is suspended, the socket buffers accept only the start of the value."""
    results = app.backend.client.results
    results.put("first", b"opens the session")
    single.pause("n1")
    try:
        asked = results.put_nowait("large", bytes(15 << 20))
        waits = threading.Thread(target=results.wait_until_sent)
        waits.start()
        waits.join(0.5)
        assert waits.is_alive()
    finally:
        single.resume("n1")
    waits.join(20)
    assert not waits.is_alive()
    assert asked.wait(20)


def test_recycled_pool_processes_lose_no_results(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    arguments = ("--max-tasks-per-child", "3")
    with early_ack_worker(
        single, tmp_path, app, "replaced", pool="prefork", concurrency=2, arguments=arguments
    ) as worker:
        worker.wait_ready()
        results = [tasks.add.delay(n, n) for n in range(24)]
        assert [one.get(timeout=60) for one in results] == [2 * n for n in range(24)]
        assert worker.stop() == 0


def test_node_failure_loses_no_results(app: Celery, tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster, app_on_cluster(cluster.url) as app:
        cluster.wait_ready()
        path = tmp_path / "lines"
        with early_ack_worker(cluster, tmp_path, app, "node", concurrency=2) as worker:
            worker.wait_ready()
            results = group(tasks.begin.s(str(path), n) for n in range(200))().results
            eventually(lambda: len(lines_of(path)) > 30, 30, "some tasks")
            cluster.kill(cluster.leader_of(1))
            assert [one.get(timeout=60) for one in results] == list(range(200))
            assert sorted(int(number) for number, _ in lines_of(path)) == list(range(200))
