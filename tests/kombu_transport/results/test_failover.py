"""Tests of the result backend during node failures, and with gevent and eventlet."""

import subprocess
import sys
import uuid
from importlib.util import find_spec
from pathlib import Path

import pytest
from celery import chord

from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import URL
from tests.support.cluster import ROOT, Cluster, python_environment
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_get_and_chord_survive_node_failures(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "cluster") as cluster,
        entry_points_installed(tmp_path / "installed"),
    ):
        cluster.wait_ready()
        with app_on_cluster(cluster.url) as app:
            queue = app.conf.task_default_queue
            with worker_of(cluster.url, tmp_path, queue, concurrency=2) as worker:
                worker.wait_ready()
                waiting = [tasks.slow.delay(2.0, n) for n in range(2)]
                app.backend.client.open()
                cluster.kill(app.backend.client.node)
                assert [one.get(timeout=60) for one in waiting] == [0, 1]
                cluster.restart(next(node for node in cluster.nodes if not node.running))
                cluster.wait_ready()

                result = chord([tasks.slow.s(0.2, n) for n in range(20)], tasks.total.s())()
                leader = cluster.leader_of(1)
                cluster.kill(leader)
                assert result.get(timeout=60) == sum(range(20))
                # End the session. The backend must open a new one.
                app.backend.client.collect()
                assert tasks.add.delay(1, 2).get(timeout=60) == 3


GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, gevent
from tests.support import results_app as tasks
ticks = 0
def tick():
    global ticks
    while True:
        gevent.sleep(0.01); ticks += 1
gevent.spawn(tick)
tasks.app.conf.task_default_queue = sys.argv[1]
heard = []
seen = tasks.add.delay(5, 5)
seen.then(lambda result: heard.append(result.result))
jobs = [gevent.spawn(lambda n=n: tasks.slow.delay(0.3, n).get(timeout=20)) for n in range(10)]
gevent.joinall(jobs, raise_error=True)
assert [job.value for job in jobs] == list(range(10)), jobs
body = tasks.chord([tasks.add.s(n, n) for n in range(10)], tasks.total.s())()
assert body.get(timeout=20) == 90
assert heard == [10], heard
assert ticks > 20, ticks
print("fine")
"""


EVENTLET = """
import eventlet; eventlet.monkey_patch()
import sys
from tests.support import results_app as tasks
ticks = 0
def tick():
    global ticks
    while True:
        eventlet.sleep(0.01); ticks += 1
eventlet.spawn(tick)
tasks.app.conf.task_default_queue = sys.argv[1]
heard = []
seen = tasks.add.delay(5, 5)
seen.then(lambda result: heard.append(result.result))
jobs = [eventlet.spawn(lambda n=n: tasks.slow.delay(0.3, n).get(timeout=20)) for n in range(10)]
assert [job.wait() for job in jobs] == list(range(10))
body = tasks.chord([tasks.add.s(n, n) for n in range(10)], tasks.total.s())()
assert body.get(timeout=20) == 90
assert heard == [10], heard
assert ticks > 20, ticks
print("fine")
"""


@pytest.mark.parametrize(("pool", "script"), [("gevent", GEVENT), ("eventlet", EVENTLET)])
def test_results_work_with_greenlets_in_worker_and_client(
    triple: Cluster, tmp_path: Path, pool: str, script: str
) -> None:
    if find_spec(pool) is None:  # not imported, because it would hook this process's forks
        pytest.skip(f"{pool} is not installed")
    queue = f"green-{uuid.uuid4().hex}"
    with worker_of(triple.url, tmp_path, queue, pool=pool, concurrency=10) as worker:
        worker.wait_ready()
        done = subprocess.run(
            [sys.executable, "-c", script, queue],
            cwd=ROOT,
            env=python_environment(**{URL: triple.url}, **python_path(tmp_path / "installed")),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.stdout == "fine\n", done.stderr
        assert worker.stop() == 0
