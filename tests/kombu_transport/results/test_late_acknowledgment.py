"""Tests that a busy worker acknowledges a task only once its result is durable.

Results go through a link of their own, which the tests stall while acknowledgments still flow.
"""

import random
from collections import Counter
from contextlib import contextmanager

import psutil
import pytest
from celery import Celery, chord, group
from celery.exceptions import BackendStoreError
from celery.exceptions import TimeoutError as ResultTimeout

from broker.client import Client
from broker.client.queues.read_ahead import EXTRA_MAX
from broker.client.results import Results
from broker.errors import ResourceExhausted
from broker.testing.celery_worker import running_worker
from broker.wire.task_ends import EndState
from kombu_transport.message import Message
from kombu_transport.results import chords, unconfirmed
from kombu_transport.worker.finalizing import finalizer
from kombu_transport.worker.recording.pending_results import LIVENESS_CHECK_S
from raftmq import safe_defaults
from tests.kombu_transport.results.support import app_on_cluster, unsettled, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.link import Link

pytestmark = pytest.mark.slow


@pytest.fixture
def link(single):
    with Link(single.nodes[0].address) as link:
        yield link


@contextmanager
def embedded(monkeypatch, broker, backend, **settings):
    """Yield a task, and the list of its runs in a busy worker of this process."""
    monkeypatch.setattr(Message, "_is_read_ahead", True)
    with Celery(broker=broker, backend=backend, set_as_current=False) as app:
        safe_defaults(app, keep_failed=True)
        app.conf.worker_prefetch_multiplier, runs = 8, []
        app.conf.update(settings)

        @app.task(shared=False)
        def echo(value):
            runs.append(value)
            return value

        with running_worker(app, shutdown_timeout=60):
            yield echo, runs
        app.backend.client.close()


def test_embedded_worker_acknowledges_each_delivery_after_its_own_result(single, link, monkeypatch):
    with embedded(monkeypatch, single.url, f"raftmq://{link.address}//") as (echo, runs):
        assert echo.apply_async((0,), task_id="reused").get(timeout=30) == 0
        eventually(lambda: not unsettled(single, "celery"), 30, "the first acknowledgment")
        link.stall()
        try:
            echo.apply_async((1,), task_id="reused")
            other = echo.delay(2)
            echo.apply_async((3,), task_id="reused", ignore_result=True)
            last = echo.apply_async((4,), ignore_result=True).id
            # Acknowledgments are sent in order, so premature ones would precede the last task's.
            with Client(single.url) as client:
                eventually(lambda: not client.find_tasks([last])[last], 30, "the last task")
            assert unsettled(single, "celery") == 2
        finally:
            link.restore()
        assert other.get(timeout=30) == 2
        eventually(lambda: not unsettled(single, "celery"), 30, "the acknowledgments")
        assert runs == [0, 1, 2, 3, 4]


def test_worker_without_prefetch_continues_while_result_is_unconfirmed(single, link, monkeypatch):
    settings = {"task_acks_late": False, "worker_disable_prefetch": True}
    with embedded(monkeypatch, single.url, f"raftmq://{link.address}//", **settings) as (
        echo,
        runs,
    ):
        assert echo.delay(0).get(timeout=30) == 0
        eventually(lambda: not unsettled(single, "celery"), 30, "the first acknowledgment")
        link.stall()
        try:
            results = [echo.delay(1), echo.delay(2)]
            eventually(lambda: runs == [0, 1, 2], 30, "both runs")
            assert unsettled(single, "celery") == 2
        finally:
            link.restore()
        assert [result.get(timeout=30) for result in results] == [1, 2]


def test_only_last_members_of_chord_wait_for_their_results(single, monkeypatch):
    def chord_part(*args, index=None, **options):
        waited.append(index)
        return original(*args, index=index, **options)

    waited, original = [], Results.chord_part
    monkeypatch.setattr(Results, "chord_part", chord_part)
    monkeypatch.setattr(chords, "FAR_FROM_END_S", 60)
    monkeypatch.setattr(unconfirmed, "_has_sending_hooks", lambda _: False)  # of other tests
    settings = {"task_default_queue": "chord", "broker_transport_options": {"read_ahead": False}}
    with embedded(monkeypatch, single.url, single.url, **settings) as (echo, _):
        header = [echo.s(number).set(queue="later") for number in range(100)]
        result = chord(header, app=echo.app)(echo.s())
        echo.app.control.add_consumer("later")
        assert result.get(timeout=60) == list(range(100))
    assert set(range(60, 100)) <= set(waited) and not set(range(1, 30)) & set(waited)


def test_rejected_result_fails_task_and_keeps_it(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(finalizer.logger, "handlers", [caplog.handler])  # Celery resets the root's
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        words = ("cluster", "limits", "--set", "results_per_shard_max=1", "--url", cluster.url)
        assert raftmq(*words, cwd=tmp_path).returncode == 0
        with embedded(monkeypatch, cluster.url, cluster.url) as (echo, runs):
            client = echo.backend.client
            echo.backend.task_keyprefix = "other-"  # a full store still accepts the usual keys
            client.results.put("never evicted", b"")
            with pytest.raises(ResourceExhausted):
                client.results.put("another", b"")
            result = echo.apply_async((1,), parent_id="running")  # a new task would be rejected
            eventually(lambda: "Cannot finalize" in caplog.text, 30, "the rejected failure")
            assert unsettled(cluster, "celery") == 1
            client.results.delete("never evicted")
            with pytest.raises(BackendStoreError, match="rejected its result"):
                result.get(timeout=30)
            (run,) = eventually(lambda: client.tasks.history().runs, 30, "the record")
            assert run.state == EndState.FAILURE.name.lower()
            assert (runs, unsettled(cluster, "celery.failed")) == ([1], 1)


@pytest.mark.parametrize(
    ("fault", "is_stored"), [("kill", False), ("kill", True), ("suspend", True)]
)
def test_task_of_failed_process_runs_again_only_if_result_was_lost(
    single, link, tmp_path, fault, is_stored
):
    path = tmp_path / "lines"
    settings = {
        "result_backend": f"raftmq://{link.address}//",
        "broker_transport_options": {"crash_limit": 1},
    }
    options = {"application": "tests.kombu_transport.results.busy_app", "configuration": settings}
    with (
        app_on_cluster(single.url) as app,
        worker_of(single.url, tmp_path, queue := app.conf.task_default_queue, **options) as worker,
    ):
        assert tasks.add.delay(1, 1).get(timeout=60) == 2  # opens the process's session
        eventually(lambda: not unsettled(single, queue), 30, "the first acknowledgment")
        link.stall(requests=not is_stored)
        result = tasks.begin.delay(str(path), 7)
        eventually(lambda: f"[{result.id}] succeeded" in worker.log(), 30, "the success")
        (child,) = psutil.Process(worker.process.pid).children()
        eventually(lambda: child.status() == psutil.STATUS_SLEEPING, 20, "an idle process")
        eventually(lambda: result.ready() == is_stored, 30, "the write")
        assert unsettled(single, queue) == 1
        getattr(child, fault)()
        link.cut()
        link.restore()
        assert result.get(timeout=60) == 7
        eventually(lambda: not unsettled(single, queue), 30, "the acknowledgment")
        assert len(lines_of(path)) == (1 if is_stored else 2)
        worker.kill()


@pytest.mark.parametrize("is_stored", [pytest.param(False, marks=pytest.mark.long), True])
def test_chord_completes_if_process_dies_with_last_part_unconfirmed(
    single, link, tmp_path, is_stored
):
    path, settings = tmp_path / "lines", {"result_backend": f"raftmq://{link.address}//"}
    settings["result_backend_transport_options"] = {"session_grace": 1}
    options = {"application": "tests.kombu_transport.results.busy_app", "configuration": settings}
    with (
        app_on_cluster(single.url) as app,
        worker_of(single.url, tmp_path, queue := app.conf.task_default_queue, **options) as worker,
    ):
        assert tasks.add.delay(1, 1).get(timeout=60) == 2  # opens the process's session
        eventually(lambda: not unsettled(single, queue), 30, "the first acknowledgment")
        link.stall(requests=not is_stored)
        result = chord([tasks.begin.s(str(path), 7)])(tasks.total.s())
        (part,) = result.parent.results
        eventually(lambda: f"[{part.id}] succeeded" in worker.log(), 30, "the success")
        (child,) = psutil.Process(worker.process.pid).children()
        eventually(lambda: child.status() == psutil.STATUS_SLEEPING, 20, "an idle process")
        eventually(lambda: part.ready() == is_stored, 30, "the write")
        child.suspend()
        link.cut()
        link.restore()
        with pytest.raises(ResultTimeout):  # meanwhile, the worker finds the write overdue
            result.get(timeout=1.5 * LIVENESS_CHECK_S)
        assert unsettled(single, queue) == 1
        child.kill()
        assert result.get(timeout=60) == 7
        assert len(lines_of(path)) == (1 if is_stored else 2)
        worker.kill()


@pytest.mark.long
@pytest.mark.parametrize("victim", ["process", "worker", "node", "warm shutdown"])
def test_faults_during_backlog_lose_no_result(tmp_path, victim):
    path, count, faults, chosen = tmp_path / "lines", 1500, 5, random.Random(1)
    with Cluster(tmp_path / "cluster") as cluster, app_on_cluster(cluster.url) as app:
        cluster.wait_ready()
        queue = app.conf.task_default_queue
        results = group(tasks.begin.s(str(path), number) for number in range(count))()
        with worker_of(cluster.url, tmp_path, queue, concurrency=2) as worker:
            for _ in range(faults):
                due = min(count, len(lines_of(path)) + chosen.randrange(60, 120))
                eventually(lambda due=due: len(lines_of(path)) >= due, 120, "more runs")
                if victim == "process":
                    chosen.choice(psutil.Process(worker.process.pid).children()).kill()
                elif victim == "node":
                    cluster.kill(node := chosen.choice(cluster.nodes).id)
                    cluster.restart(node)
                    cluster.wait_ready()
                else:
                    worker.kill() if victim == "worker" else worker.stop()
                    worker.start()
            assert results.get(timeout=120) == list(range(count))
            eventually(lambda: not unsettled(cluster, queue), 120, "an empty queue")
        repeats = sum(runs - 1 for runs in Counter(line[0] for line in lines_of(path)).values())
        assert repeats <= (faults * (2 + EXTRA_MAX) if victim in ("process", "worker") else 0)
