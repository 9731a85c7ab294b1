"""Tests that every task reaches a final state, even if its worker is killed mid-run."""

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery

from broker.client import Client
from tests.kombu_transport.results.support import (
    EARLY,
    app_on_cluster,
    early_ack_worker,
    wait_for_start_marks,
    worker_of,
)
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

LOST_S = 30.0
SLOTS = 60
"""More tasks than a worker's report lists by name."""


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(single.url) as app,
    ):
        yield app


def running(cluster: Cluster, queue: str) -> list[str]:
    """Return the names of the tasks that the cluster has marked as running."""
    with Client(cluster.url) as client:
        held = client.browse(queue, state="checked_out", limit=1000).messages
    return [each.task for each in held if each.running]


def count_running(cluster: Cluster, queue: str) -> int:
    return len(running(cluster, queue))


def test_poison_task_raises_worker_lost_error_in_caller(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The task also becomes a dead letter, as it does when no caller is waiting."""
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


def test_retry_whose_worker_is_killed_raises_worker_lost_error(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The result backend still has the state RETRY of the first attempt."""
    path, queue = tmp_path / "lines", "lost-retry"
    with early_ack_worker(single, tmp_path, app, queue) as worker:
        worker.wait_ready()
        result = tasks.hold_again.delay(str(path))
        eventually(lambda: lines_of(path) == [["0"], ["1"]], 20, "the second attempt")
        wait_for_start_marks(single, queue)
        worker.kill()
    (tmp_path / "heir").mkdir()
    with early_ack_worker(single, tmp_path / "heir", app, queue) as heir:
        heir.wait_ready()
        with pytest.raises(WorkerLostError):
            result.get(timeout=LOST_S)


def test_task_keeps_running_after_worker_session_expires(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """The broker expires the session, and then redelivers the task to the same worker."""
    path, gate, queue = tmp_path / "lines", tmp_path / "gate", "cut-off"
    told = tasks.note_failure.s(str(tmp_path / "told"))
    brief = {"broker_transport_options": {"session_grace": 5}}
    with early_ack_worker(
        single, tmp_path, app, queue, concurrency=2, configuration=brief
    ) as worker:
        worker.wait_ready()
        result = tasks.hold.apply_async((str(path), 1, str(gate)), link_error=told)
        eventually(lambda: count_running(single, queue) == 1, 20, "a running task")
        assert worker.process is not None
        worker.process.send_signal(signal.SIGSTOP)  # the pool processes keep running
        try:
            eventually(lambda: count_running(single, queue) == 0, 30, "the end of the session")
        finally:
            worker.process.send_signal(signal.SIGCONT)
        eventually(lambda: count_running(single, queue) == 1, 20, "the same task, which still runs")
        gate.touch()
        assert result.get(timeout=10) == 1
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")
        assert lines_of(tmp_path / "told") == []


def test_tasks_keep_running_after_broker_outage(
    single: Cluster, app: Celery, tmp_path: Path
) -> None:
    """Both workers open new sessions, and each may receive the other's running tasks."""
    path, gate, queue = tmp_path / "lines", tmp_path / "gate", "outage"
    told = tasks.note_failure.s(str(tmp_path / "told"))
    impatient = {
        **EARLY,
        "worker_prefetch_multiplier": 1,
        "broker_transport_options": {"reconnect_timeout": 2},
    }
    app.conf.task_default_queue = queue
    app.__dict__.pop("amqp", None)
    with ExitStack() as stack:
        held = []
        for name, slots in (("w1", SLOTS), ("w2", 2)):
            options = {"name": name, "pool": "threads", "configuration": impatient}
            worker = worker_of(single.url, tmp_path, queue, concurrency=slots, **options)
            stack.enter_context(worker).wait_ready()
            if not held:  # the second worker stays idle, so it also gets the first one's messages
                arguments = ((str(path), n, str(gate)) for n in range(SLOTS))
                held = [tasks.hold.apply_async(each, link_error=told) for each in arguments]
                eventually(lambda: count_running(single, queue) == SLOTS, 60, "running tasks")
        single.kill("n1")
        time.sleep(5)
        single.restart("n1")
        single.wait_ready()
        logs = [tmp_path / f"worker-{name}.log" for name in ("w1", "w2")]
        eventually(
            lambda: (
                sum(log.read_text().count("is still running in this worker") for log in logs)
                == SLOTS
            ),
            60,
            "each worker to have the messages of its own tasks",
        )
        gate.touch()
        assert [one.get(timeout=10) for one in held] == list(range(SLOTS))
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")
        assert lines_of(tmp_path / "told") == []
