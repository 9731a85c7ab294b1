"""Every task gets an end, also if its worker is killed while it runs."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery, chord
from celery.exceptions import ChordError

from broker.client import Client
from tests import results_app as tasks
from tests.celery_worker import lines_of
from tests.cluster import Cluster, eventually
from tests.entry_points import found_in_this_process
from tests.kombu_transport.test_results import at, worker_of
from tests.kombu_transport.test_results_kill import EARLY, POOLS, early

pytestmark = pytest.mark.slow

LOST_S = 8.0
"""The grace of a session is 5 s. A caller hears of a lost task within 3 s more."""


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with found_in_this_process(tmp_path_factory.mktemp("installed")), at(single.url) as app:
        yield app


def running(cluster: Cluster, queue: str) -> list[str]:
    """The names of the tasks that run, as the cluster knows."""
    with Client(cluster.url) as client:
        held = client.browse(queue, state="checked_out").messages
    return [each.task for each in held if each.running]


def begun(cluster: Cluster, queue: str) -> int:
    return len(running(cluster, queue))


@pytest.mark.parametrize(("pool", "size"), POOLS)
def test_callers_hear_of_tasks_that_lost_their_worker(
    single: Cluster, app: Celery, tmp_path: Path, pool: str, size: int
) -> None:
    path, gate, queue = tmp_path / "lines", tmp_path / "gate", f"lost-{pool}"
    with early(single, tmp_path, app, queue, pool=pool, concurrency=size) as worker:
        worker.wait_ready()
        told = tasks.note_failure.s(str(path))
        held = [
            tasks.hold.apply_async((str(path), n, str(gate)), link_error=told) for n in range(size)
        ]
        eventually(lambda: begun(single, queue) == size, 20, "running tasks")
        worker.kill()
    gate.touch()
    (tmp_path / "heir").mkdir()
    with early(single, tmp_path / "heir", app, queue, pool=pool, concurrency=size) as heir:
        heir.wait_ready()
        for one in held:
            with pytest.raises(WorkerLostError):
                one.get(timeout=LOST_S)
        eventually(lambda: len(lines_of(path)) == 2 * size, 20, "calls of link_error")
        assert {line[0] for line in lines_of(path)[size:]} == {"WorkerLostError"}
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")


def test_a_chord_fails_if_one_of_its_tasks_lost_its_worker(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    path, gate = tmp_path / "lines", tmp_path / "gate"
    with early(single, tmp_path, app, "lost-chord", concurrency=2) as worker:
        worker.wait_ready()
        parts = [tasks.add.s(1, 1), tasks.hold.s(str(path), 1, str(gate))]
        result = chord(parts, tasks.total.s())()
        # Not the first task: then the heir would get the second one, and run it for ever.
        eventually(lambda: running(single, "lost-chord") == [tasks.hold.name], 20, "the second")
        worker.kill()
    (tmp_path / "heir").mkdir()
    with early(single, tmp_path / "heir", app, "lost-chord") as heir:
        heir.wait_ready()
        error = result.get(timeout=LOST_S, propagate=False)
        assert isinstance(error, ChordError) and "WorkerLostError" in str(error)


def test_callers_hear_of_a_task_that_ends_each_worker(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """It becomes a dead letter, as without a caller."""
    queue = "lost-poison"
    with Client(single.url) as client:
        client.set_policy("returns", f"^{queue}$", {"delivery-limit": 1})
    late = {"task_acks_late": True}
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)
    with worker_of(single.url, tmp_path, queue, configuration=late) as worker:
        worker.wait_ready()
        with pytest.raises(WorkerLostError, match="delivery limit"):
            tasks.die.delay().get(timeout=20)
        eventually(lambda: single.queue(queue).parked == 1, 20, "a dead letter")


def test_callers_hear_of_a_retry_that_lost_its_worker(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The result backend still has the state RETRY of the first attempt."""
    path, queue = tmp_path / "lines", "lost-retry"
    with early(single, tmp_path, app, queue) as worker:
        worker.wait_ready()
        result = tasks.hold_again.delay(str(path))
        eventually(lambda: lines_of(path) == [["0"], ["1"]], 20, "the second attempt")
        worker.kill()
    (tmp_path / "heir").mkdir()
    with early(single, tmp_path / "heir", app, queue) as heir:
        heir.wait_ready()
        with pytest.raises(WorkerLostError):
            result.get(timeout=LOST_S)


def test_callers_hear_of_a_task_whose_worker_stopped_at_once(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """Celery notes the state RETRY for it, but sends no retry."""
    path, queue = tmp_path / "lines", "lost-cold"
    with early(single, tmp_path, app, queue) as worker:
        worker.wait_ready()
        result = tasks.hold.delay(str(path), 1, str(tmp_path / "gate"))
        eventually(lambda: begun(single, queue) == 1, 20, "a running task")
        assert worker.process is not None
        worker.process.send_signal(signal.SIGQUIT)
        worker.process.wait(20)
    (tmp_path / "heir").mkdir()
    with early(single, tmp_path / "heir", app, queue) as heir:
        heir.wait_ready()
        with pytest.raises(WorkerLostError):
            result.get(timeout=LOST_S)


def test_a_task_goes_on_in_a_worker_that_was_cut_off(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The broker has ended the worker's session, and sends it the message of its own task."""
    path, gate, queue = tmp_path / "lines", tmp_path / "gate", "cut-off"
    told = tasks.note_failure.s(str(tmp_path / "told"))
    with early(single, tmp_path, app, queue, concurrency=2) as worker:
        worker.wait_ready()
        result = tasks.hold.apply_async((str(path), 1, str(gate)), link_error=told)
        eventually(lambda: begun(single, queue) == 1, 20, "a running task")
        assert worker.process is not None
        worker.process.send_signal(signal.SIGSTOP)  # not the processes of its pool
        try:
            eventually(lambda: begun(single, queue) == 0, 30, "the end of the session")
        finally:
            worker.process.send_signal(signal.SIGCONT)
        eventually(lambda: begun(single, queue) == 1, 20, "the same task, which still runs")
        gate.touch()
        assert result.get(timeout=10) == 1
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")
        assert lines_of(tmp_path / "told") == []


def test_a_lost_task_waits_for_the_result_backend(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    path, store, queue = tmp_path / "lines", tmp_path / "store", "lost-no-backend"
    store.mkdir()
    configuration = {**EARLY, "result_backend": f"file://{store}"}
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)
    with worker_of(single.url, tmp_path, queue, configuration=configuration) as worker:
        worker.wait_ready()
        result = tasks.hold.delay(str(path), 1, str(tmp_path / "gate"))
        eventually(lambda: begun(single, queue) == 1, 20, "a running task")
        with worker_of(
            single.url, tmp_path, queue, name="heir", configuration=configuration
        ) as heir:
            heir.wait_ready()
            store.rmdir()
            worker.kill()
            eventually(lambda: "Cannot end the lost task" in heir.log(), 20, "a failed attempt")
            store.mkdir()
            stored = store / f"celery-task-meta-{result.id}"
            eventually(lambda: stored.exists(), 20, "the failure")
            assert "WorkerLostError" in stored.read_text()


def test_tasks_go_on_after_an_outage(single: Cluster, app: Celery, tmp_path: Path) -> None:
    """Both workers have new sessions, and each may get the messages of the other's tasks."""
    path, gate, queue = tmp_path / "lines", tmp_path / "gate", "outage"
    told = tasks.note_failure.s(str(tmp_path / "told"))
    impatient = {**EARLY, "broker_transport_options": {"reconnect_timeout": 2}}
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)
    with ExitStack() as stack:
        for name in ("w1", "w2"):
            options: dict[str, Any] = {"name": name, "concurrency": 2, "configuration": impatient}
            stack.enter_context(worker_of(single.url, tmp_path, queue, **options)).wait_ready()
        held = [
            tasks.hold.apply_async((str(path), n, str(gate)), link_error=told) for n in range(4)
        ]
        eventually(lambda: begun(single, queue) == 4, 20, "running tasks")
        single.kill("n1")
        time.sleep(5)
        single.restart("n1")
        single.wait_ready()
        logs = [tmp_path / f"worker-{name}.log" for name in ("w1", "w2")]
        eventually(
            lambda: sum(log.read_text().count("still runs in this worker") for log in logs) == 4,
            60,
            "each worker to have the messages of its own tasks",
        )
        gate.touch()
        assert [one.get(timeout=10) for one in held] == [0, 1, 2, 3]
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")
        assert lines_of(tmp_path / "told") == []
