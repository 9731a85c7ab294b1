"""Kills processes, workers and nodes during the workloads in which a worker waits for no commit."""

import json
import random
from collections import Counter

import psutil
import pytest
from celery import chain, chord, group, states

from tests.kombu_transport.results.support import app_on_cluster, unsettled, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.long

ROUNDS, FAULTS = 30, 6
SETTINGS = {
    "task_track_started": True,
    "worker_send_task_events": True,
    "broker_transport_options": {"crash_limit": FAULTS + 1},
}


def send_round(path):
    """Send one of each shape, and return the results with their values. None is a failure."""

    def report(steps, **arguments):
        return tasks.report.si(path, steps, **arguments)

    members = group(report(steps).set(priority=5) for steps in range(4)).delay().results
    body = chord(report(steps) for steps in range(8))(tasks.begin.si(f"{path}-bodies", 28))
    guarded = chord([report(1), report(2)], tasks.total.s().on_error(tasks.add.si(0, 0))).delay()
    return [
        *((member, steps) for steps, member in enumerate(members)),
        *((part, steps) for steps, part in enumerate(body.parent.results)),
        (body, 28),
        (guarded, 3),
        (chain(report(1), tasks.add.s(1), tasks.add.s(1), tasks.add.s(1)).delay(), 4),
        (tasks.slow.delay(0.005, "x" * 20_000), "x" * 20_000),
        (report(30).delay(), 30),
        (report(5, then="raise").delay(), None),
    ]


def inject(victim, cluster, worker, chosen):
    if victim == "process":
        chosen.choice(psutil.Process(worker.process.pid).children()).kill()
    elif victim == "worker":
        worker.kill()
        worker.start()
    else:
        cluster.kill(node := chosen.choice(cluster.nodes))
        cluster.restart(node)


@pytest.mark.parametrize("is_late", [True, False], ids=["late", "early"])
@pytest.mark.parametrize("victim", ["process", "worker", "node"])
def test_faults_lose_no_result_chord_or_final_state(tmp_path, victim, is_late):
    path, chosen = tmp_path / "lines", random.Random(1)
    with Cluster(tmp_path / "cluster") as cluster, app_on_cluster(cluster.url) as app:
        cluster.wait_ready()
        queue, backend = app.conf.task_default_queue, app.backend
        large = [tasks.report.si(str(path), 1) for _ in range(600)]  # whose members do not wait
        expected = [(chord(large)(tasks.total.s()), 600)]
        expected += [each for _ in range(ROUNDS) for each in send_round(str(path))]
        watcher = backend.client.results.watcher()
        watcher.add(backend.get_key_for_task(result.id) for result, _ in expected)
        options = {"concurrency": 2, "configuration": {**SETTINGS, "task_acks_late": is_late}}
        with worker_of(cluster.url, tmp_path, queue, **options) as worker:
            for number in range(FAULTS):
                due = number * 150 + chosen.randrange(50, 150)
                eventually(lambda due=due: len(lines_of(path)) >= due, 120, "more runs")
                cluster.wait_ready()
                inject(victim, cluster, worker, chosen)
            for result, _ in expected:
                result.get(timeout=120, propagate=False)
            eventually(lambda: not unsettled(cluster, queue), 120, "an empty queue")

        for result, value in expected:
            meta = backend.get_task_meta(result.id, cache=False)
            if "WorkerLostError" in repr(meta["result"]):
                assert not is_late and victim != "node"
            elif value is None:
                assert isinstance(meta["result"], tasks.OwnError)
            else:
                assert (meta["status"], meta["result"]) == (states.SUCCESS, value)
        runs, finished, lost = Counter(id for id, _ in lines_of(path)), set(), set()
        while (event := watcher.next(0)) is not None:
            meta = json.loads(event[1])
            if meta["status"] in states.READY_STATES:
                finished.add(meta["task_id"])
                if not is_late and victim != "node" and "WorkerLostError" in repr(meta["result"]):
                    # A chain continues if its lost step had sent the next.
                    lost.add(meta["task_id"])
            else:  # a failed task starts again if its acknowledgment was lost
                assert meta["task_id"] not in finished - lost or runs[meta["task_id"]] > 1
        assert len(finished) == len(expected)
        if victim == "node":
            assert max(runs.values()) == 1
            assert len(lines_of(tmp_path / "lines-bodies")) == ROUNDS
