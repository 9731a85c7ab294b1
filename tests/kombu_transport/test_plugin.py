"""Tests of worker status reports, with real workers."""

import json
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu.pools import reset

from broker.client import Client
from kombu_transport import safe_defaults
from tests.support.celery_app import hang_once
from tests.support.celery_worker import URL, WORKERS, Worker, lines_of
from tests.support.cluster import ROOT, Cluster, eventually, python_environment
from tests.support.entry_points import python_path

pytestmark = pytest.mark.slow


@pytest.fixture
def app(triple: Cluster) -> Iterator[Celery]:
    with Celery("tests", broker=triple.url, set_as_current=False) as app:
        app.conf.task_ignore_result = True
        yield app
    reset()


@pytest.fixture
def raftmq(triple: Cluster, tmp_path: Path) -> Callable[..., subprocess.CompletedProcess[str]]:
    """A function that runs `celery raftmq` with the given arguments."""

    def run(*arguments: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        return WORKERS.run(
            [
                sys.executable,
                "-m",
                "celery",
                "-A",
                "tests.support.celery_app",
                "raftmq",
                *arguments,
            ],
            cwd=ROOT,
            env=python_environment(**{URL: triple.url}, **python_path(tmp_path / "installed")),
            timeout=60,
            input=typed,
        )

    return run


@pytest.fixture
def asked(raftmq: Callable[..., subprocess.CompletedProcess[str]]) -> Callable[..., Any]:
    """A function that runs `celery raftmq --json` and returns the parsed output."""

    def run(*arguments: str) -> Any:
        done = raftmq(*arguments, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return run


def test_worker_reports_status_and_maintains_readiness_file(
    triple: Cluster,
    app: Celery,
    tmp_path: Path,
    raftmq: Callable[..., subprocess.CompletedProcess[str]],
    asked: Callable[..., Any],
) -> None:
    queue, ready = f"report-{uuid.uuid4().hex}", tmp_path / "ready-rep"
    with Worker(
        triple.url,
        tmp_path,
        name="rep",
        pool="prefork",
        concurrency=2,
        queue=queue,
        arguments=("--raftmq-ready-file", str(tmp_path / "ready-%n")),
        environment=python_path(tmp_path / "installed"),
    ) as worker:
        worker.wait_ready()
        eventually(ready.exists, 10, "the readiness file")
        sent = app.send_task(hang_once.name, (str(tmp_path / "lines"), 1), queue=queue)
        eventually(lambda: lines_of(tmp_path / "lines"), 10, "the task runs")

        def busy_worker() -> dict[str, Any] | None:
            workers = {one["worker"]: one for one in asked("worker", "list")}
            seen: dict[str, Any] | None = workers.get("rep@test")
            return seen if seen is not None and seen["running"] else None

        one = eventually(busy_worker, 15, "the broker to know of the task")
        assert one is not None
        assert (one["pool"], one["concurrency"], one["running"]) == ("prefork", 2, 1)
        with Client(triple.url) as client:
            sessions = {each["id"]: each["info"] for each in client.inspect("sessions")}
        report = sessions[one["session"]]
        assert (report["free"], report["prefetch"]) == (1, 2)
        assert [task[:2] for task in report["tasks"]] == [[sent.id, hang_once.name]]
        assert abs(report["tasks"][0][2] / 1000 - time.time()) < 60
        assert sent.id in raftmq("task", "list", "--state", "running", "--queue", queue).stdout

        touched = ready.stat().st_mtime_ns
        eventually(lambda: ready.stat().st_mtime_ns > touched, 10, "the file to be touched")
        assert worker.process is not None
        worker.process.terminate()
        eventually(lambda: not ready.exists(), 10, "the readiness file to be removed")
        worker.kill()
    with app.connection() as connection:
        connection.default_channel.queue_delete(queue)


def test_readiness_file_goes_stale_during_outage(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    with Cluster(tmp_path / "alone", nodes=1) as cluster:
        cluster.wait_ready()
        with Worker(
            cluster.url,
            tmp_path,
            pool="solo",
            application="tests.support.reporting_app",
            environment={"RAFTMQ_TEST_READY": str(ready)},
        ) as worker:
            worker.wait_ready()
            eventually(ready.exists, 10, "the readiness file")
            node = cluster.nodes[0]
            cluster.kill(node)
            eventually(lambda: _age_s(ready) > 2, 15, "the file to be stale or removed")
            cluster.restart(node)
            eventually(lambda: _age_s(ready) < 1, 30, "the file is touched again")
            assert worker.stop() == 0
            assert not ready.exists()


def _age_s(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except FileNotFoundError:
        return float("inf")


def test_settings_applied_by_safe_defaults_can_be_overridden() -> None:
    app = Celery("tests", broker="raftmq://h", set_as_current=False)
    app.conf.broker_transport_options = {"confirm_publish": False, "session_grace": 7}
    safe_defaults(app)
    assert app.conf.task_acks_late
    assert app.conf.task_reject_on_worker_lost
    assert app.conf.worker_prefetch_multiplier == 1
    assert app.conf.broker_transport_options == {"confirm_publish": True, "session_grace": 7}
    app.conf.worker_prefetch_multiplier = 4
    assert app.conf.worker_prefetch_multiplier == 4
