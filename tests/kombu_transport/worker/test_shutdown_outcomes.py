"""Tests that a shutdown affects only the tasks that it has to kill."""

import signal
import subprocess
import uuid
from collections import Counter
from pathlib import Path

import psutil
import pytest
from celery import Celery

from kombu_transport.worker.execution.cold_shutdown import LOOP_WAIT_S
from tests.support.celery_worker import COLD, Worker, lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

WAIT_S = 30
EXIT_S = 20
SIGNALS = {"warm": signal.SIGTERM, "soft": signal.SIGTERM, "cold": signal.SIGQUIT}
"""A soft shutdown is requested as deployments do, with `REMAP_SIGTERM`."""
POOLS = ("prefork", "threads", "gevent", "eventlet", "solo")


def cases(*quick, every):
    return [case if case in quick else long_case(*case) for case in every]


class Deployment:
    def __init__(self, cluster, folder, acks_late):
        self.cluster, self.folder, self.queue = cluster, folder, f"shutdown-{uuid.uuid4().hex}"
        self.app = Celery(broker=cluster.url, backend=cluster.url, set_as_current=False)
        self._settings = {"task_acks_late": acks_late, "result_backend": cluster.url}

    def worker(self, name, kind="warm", soft_s=600, **how):
        worker = Worker(
            self.cluster.url,
            self.folder,
            name=name,
            queue=self.queue,
            application="tests.kombu_transport.worker.shutdown_app",
            configuration=self._settings
            | ({"worker_soft_shutdown_timeout": soft_s} if kind == "soft" else {}),
            environment={"REMAP_SIGTERM": "SIGQUIT"} if kind == "soft" else {},
            **how,
        )
        if kind == "soft":
            worker._starter = COLD  # Celery reads the variable when it is imported
        return worker

    def send(self, name, gate=""):
        return self.app.send_task("work", (str(self.folder), name, gate), queue=self.queue)

    def starts(self):
        return Counter(name for (name,) in lines_of(self.folder / "starts"))

    def finish(self):
        """Have another worker run or finalize the tasks that are left."""

        def is_empty():
            queue = self.cluster.queue(self.queue)
            return not (queue.ready or queue.checked_out or queue.scheduled or queue.unfinalized)

        with self.worker("heir", pool="solo") as heir:
            heir.wait_ready()
            eventually(is_empty, WAIT_S, "an empty queue")


@pytest.fixture
def deployment(single, tmp_path, acks_late):
    made = Deployment(single, tmp_path, acks_late)
    with made.app:
        yield made


@pytest.mark.parametrize(
    ("pool", "acks_late"),
    cases(
        ("prefork", False),
        every=[(pool, is_late) for pool in POOLS[:-1] for is_late in (False, True)],
    ),
)
def test_soft_shutdown_ends_with_its_last_task(deployment, pool):
    with deployment.worker("leaving", "soft", pool=pool, concurrency=3) as worker:
        worker.wait_ready()
        results = [deployment.send(name, "open") for name in ("returns", "fails", "retries")]
        eventually(lambda: len(deployment.starts()) == 3, WAIT_S, "three starts")
        results.append(deployment.send("prefetched"))
        eventually(lambda: worker.log().count("] received") == 4, WAIT_S, "the fourth task")
        worker.process.terminate()
        eventually(lambda: "Initiating Soft" in worker.log(), WAIT_S, "the soft shutdown")
        (deployment.folder / "open").touch()
        worker.process.wait(EXIT_S)
    deployment.finish()
    assert deployment.starts() == {"returns": 1, "fails": 1, "retries": 2, "prefetched": 1}
    ends = [type(each.get(WAIT_S, propagate=False)) for each in results]
    assert ends == [str, ValueError, str, str]


@pytest.mark.parametrize("acks_late", [False, long_case(True)])
def test_soft_shutdown_lets_the_task_of_the_solo_pool_continue(deployment):
    with deployment.worker("leaving", "soft", pool="solo") as worker:
        worker.wait_ready()
        results = [deployment.send("running", "open"), deployment.send("prefetched")]
        eventually(deployment.starts, WAIT_S, "the start")
        worker.process.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            worker.process.wait(LOOP_WAIT_S + 0.5)
        (deployment.folder / "open").touch()
        worker.process.wait(EXIT_S)
    assert deployment.starts() == {"running": 1}
    deployment.finish()
    assert [each.get(WAIT_S) for each in results] == ["running", "prefetched"]
    assert deployment.starts() == {"running": 1, "prefetched": 1}


@pytest.mark.parametrize(
    ("kind", "pool", "acks_late"),
    cases(
        ("cold", "prefork", False),
        every=[
            (kind, pool, is_late)
            for kind in ("cold", "soft")
            for pool in POOLS
            for is_late in (False, True)
            if pool != "threads"  # which waits for its tasks
        ],
    ),
)
def test_shutdown_kills_only_the_running_task(deployment, kind, pool, acks_late):
    with deployment.worker("leaving", kind, soft_s=0.5, pool=pool) as worker:
        worker.wait_ready()
        results = [deployment.send("ended"), deployment.send("killed", "open")]
        results.append(deployment.send("prefetched"))
        eventually(lambda: "killed" in deployment.starts(), WAIT_S, "the second start")
        worker.process.send_signal(SIGNALS[kind])
        worker.process.wait(EXIT_S)
    (deployment.folder / "open").touch()
    deployment.finish()
    assert deployment.starts() == {"ended": 1, "killed": 1 + acks_late, "prefetched": 1}
    states = [each.state for each in results]
    assert states == ["SUCCESS", "SUCCESS" if acks_late else "FAILURE", "SUCCESS"]


@pytest.mark.parametrize(
    ("kind", "pool", "acks_late"),
    cases(
        ("soft", "prefork", False),
        ("warm", "recycling", False),
        every=[
            (kind, pool, is_late)
            for kind in SIGNALS
            for pool in (*POOLS, "recycling")
            for is_late in (False, True)
        ],
    ),
)
def test_shutdown_amid_short_tasks_loses_and_repeats_none(deployment, kind, pool):
    how, count = {"pool": pool, "concurrency": 2}, 160
    if pool == "recycling":
        how, count = {"concurrency": 2, "arguments": ("--max-tasks-per-child", "1")}, 40
    results = {str(number): deployment.send(str(number)) for number in range(count)}
    with deployment.worker("leaving", kind, **how) as worker:
        eventually(lambda: len(deployment.starts()) > count // 8, WAIT_S, "a busy worker")
        worker.process.send_signal(SIGNALS[kind])
        worker.process.wait(EXIT_S)
    started = deployment.starts()
    deployment.finish()
    starts = deployment.starts()
    hit = {name for name, each in results.items() if (each.state, starts[name]) != ("SUCCESS", 1)}
    assert len(hit) <= (2 if kind == "cold" else 0), [(n, n in started, starts[n]) for n in hit]


@pytest.mark.parametrize("acks_late", [False])
def test_worker_exits_although_a_process_dies_in_the_middle_of_a_message(deployment):
    with deployment.worker("leaving") as worker:
        worker.wait_ready()
        result, main = deployment.send("fails", "open"), psutil.Process(worker.process.pid)
        eventually(deployment.starts, WAIT_S, "the start")
        worker.process.terminate()
        eventually(lambda: not deployment.cluster.queue(deployment.queue).consumers, WAIT_S, "stop")
        main.suspend()
        (deployment.folder / "open").touch()
        (child,) = main.children()
        waiting = Path(f"/proc/{child.pid}/wchan")
        eventually(lambda: "pipe_write" in waiting.read_text(), WAIT_S, "a full pipe")
        child.kill()
        main.resume()
        worker.process.wait(EXIT_S)
    deployment.finish()
    assert result.state == "FAILURE"
    assert deployment.starts() == {"fails": 1}
