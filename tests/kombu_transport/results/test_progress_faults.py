"""Tests the progress of tasks in real workers, whose processes and nodes fail."""

import os
import signal

import pytest
from celery import states
from celery.exceptions import SoftTimeLimitExceeded

from tests.kombu_transport.results.support import (
    EARLY,
    app_on_cluster,
    wait_for_start_marks,
    worker_of,
)
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.link import Link

pytestmark = pytest.mark.slow


def long(*values):
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


def watch(result, gate, on_step=lambda step: None):
    """Open the task's gate once its states arrive, and return the steps that it reports."""
    steps = []

    def on_message(meta):
        gate.touch()
        if meta["status"] == "PROGRESS":
            steps.append(meta["result"])
            on_step(meta["result"])

    result.get(timeout=120, on_message=on_message, propagate=False)
    return steps


@pytest.mark.parametrize("pool", ["prefork", *long("gevent", "threads", "solo")])
def test_on_message_receives_every_state_in_order(single, tmp_path, pool):
    with (
        app_on_cluster(single.url) as app,
        worker_of(single.url, tmp_path, app.conf.task_default_queue, pool=pool),
    ):
        result = tasks.report.delay(str(tmp_path / "lines"), 1000, str(gate := tmp_path / "gate"))
        assert watch(result, gate) == list(range(1000))
        assert result.result == 1000


def test_state_is_stored_while_task_holds_the_gil(single, tmp_path):
    with (
        app_on_cluster(single.url) as app,
        worker_of(single.url, tmp_path, app.conf.task_default_queue) as worker,
    ):
        result = tasks.report.delay("", 3, then="hold the GIL")
        eventually(lambda: result.info == 2, 30, "the last state")
        worker.kill()


@pytest.mark.parametrize("fault", ["revocation", *long("time limit", "crash", "lost worker")])
def test_late_progress_of_killed_run_does_not_replace_final_state(single, tmp_path, fault):
    path, gate = tmp_path / "lines", tmp_path / "gate"
    with Link(single.nodes[0].address) as link, app_on_cluster(single.url) as app:
        settings = {**EARLY, "result_backend": f"raftmq://{link.address}//"}
        queue, limit = app.conf.task_default_queue, 3 if fault == "time limit" else None
        with worker_of(single.url, tmp_path, queue, configuration=settings) as worker:
            result = tasks.report.apply_async((str(path), 5, str(gate), "hang"), time_limit=limit)
            eventually(lambda: result.state != states.PENDING, 30, "the start")
            wait_for_start_marks(single, queue)
            with link.delaying_open_connections():
                gate.touch()
                ((_, pid),) = eventually(lambda: lines_of(path), 30, "the progress")
                if fault == "crash":
                    os.kill(int(pid), signal.SIGKILL)
                elif fault == "revocation":
                    result.revoke(terminate=True, signal="KILL")
                elif fault == "lost worker":
                    worker.kill()
                    worker.start()
                result.get(timeout=60, propagate=False)
            key = app.backend.get_key_for_task(result.id)
            for _ in range(20):  # commits on the same shard, which the delayed writes join
                app.backend.expire(key, 3600)
            final = states.REVOKED if fault == "revocation" else states.FAILURE
            assert app.backend.get_task_meta(result.id, cache=False)["status"] == final


@pytest.mark.long
def test_soft_time_limit_can_interrupt_progress_anywhere(single, tmp_path):
    with (
        app_on_cluster(single.url) as app,
        worker_of(single.url, tmp_path, app.conf.task_default_queue),
    ):
        assert tasks.add.delay(1, 1).get(timeout=60) == 2  # opens the process's session
        for number in range(200):
            result = tasks.report.apply_async(("", 10**9), soft_time_limit=0.05 + number / 10**4)
            with pytest.raises(SoftTimeLimitExceeded):
                result.get(timeout=30)
            assert app.backend.get_task_meta(result.id, cache=False)["status"] == states.FAILURE


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "terminate"])
def test_progress_never_goes_back_when_leader_fails(tmp_path, fault):
    with Cluster(tmp_path / "cluster", shards=2) as cluster, app_on_cluster(cluster.url) as app:
        cluster.wait_ready()
        due = [9000, 6000, 3000, 100]

        def fail_leader(step):
            if due and step >= due[-1]:
                due.pop()
                getattr(cluster, fault)(leader := cluster.leader_of(1))
                cluster.restart(leader)
                cluster.wait_ready()

        with worker_of(cluster.url, tmp_path, app.conf.task_default_queue):
            result = tasks.report.delay("", 20_000, str(gate := tmp_path / "gate"), "raise")
            steps = watch(result, gate, fail_leader)
        assert not due and steps == sorted(steps)
        assert app.backend.get_task_meta(result.id, cache=False)["status"] == states.FAILURE
