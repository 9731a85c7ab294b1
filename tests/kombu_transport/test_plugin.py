"""Tests of the `celery raftmq` commands and worker status reports, with real workers."""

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
from kombu import Queue
from kombu.pools import reset

from broker.client import Client
from kombu_transport import safe_defaults
from tests.support.celery_app import hang_once, record, record_size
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


def test_queues_peek_and_purge_commands_apply_their_filters(
    triple: Cluster,
    app: Celery,
    raftmq: Callable[..., subprocess.CompletedProcess[str]],
    asked: Callable[..., Any],
) -> None:
    queue = f"plugin-{uuid.uuid4().hex}"
    for number in range(7):
        app.send_task(record.name, ("path", number), queue=queue)
    for _ in range(3):
        app.send_task(record_size.name, ("path", "x"), queue=queue)

    seen = asked("queues", "-Q", queue)
    assert [(one["name"], one["ready"]) for one in seen] == [(queue, 10)]
    table = raftmq("queues", "-Q", queue).stdout.splitlines()
    assert table[0].startswith("QUEUE")
    assert table[1].split()[0] == queue

    peeked = asked("peek", queue, "--task", record.name)
    assert [one["task"] for one in peeked] == [record.name] * 7
    assert "('path', 0)" in raftmq("peek", queue, "-n", "1").stdout
    assert "no ready messages" in raftmq("peek", queue, "--older-than", "1h").stdout
    assert "READY BYTES" not in table[0], "this value is not tracked"
    assert "DEAD" in table[0] and "PARKED" not in table[0], "matches the other commands"
    with Client(triple.url) as client:
        client.pause_queue(queue)
    assert "PAUSED" not in table[0]
    paused = raftmq("queues", "-Q", queue).stdout.splitlines()
    assert paused[0].endswith(" PAUSED") and paused[1].endswith(" yes")
    assert "SINCE" not in paused[0]

    assert asked("purge", "--task", record.name, "-Q", queue, "--dry-run")["found"] == {queue: 7}
    declined = raftmq("purge", "--task", record.name, "-Q", queue, typed="n\n")
    assert declined.returncode == 1
    assert "nothing was changed" in declined.stderr
    assert asked("purge", "--task", record.name, "-Q", queue, "--yes")["removed"] == {queue: 7}
    assert [one["ready"] for one in asked("queues", "-Q", queue)] == [3]
    assert raftmq("dead", "-Q", queue).stdout == "there are no dead letters\n"
    assert raftmq("scheduled", "-Q", queue).stdout == "there are no scheduled messages\n"

    missing = raftmq("queues", "-Q", "no-such-queue")
    assert missing.returncode == 1
    assert "there is no queue no-such-queue" in missing.stderr
    missing = raftmq("peek", "no-such-queue")
    assert missing.returncode == 1
    assert "no-such-queue" in missing.stderr
    with app.connection() as connection:
        connection.default_channel.queue_delete(queue)


def test_scheduled_and_dead_commands_list_messages(
    app: Celery,
    raftmq: Callable[..., subprocess.CompletedProcess[str]],
    asked: Callable[..., Any],
) -> None:
    queue = f"plugin-{uuid.uuid4().hex}"
    letters = f"{queue}.dead"
    with app.connection() as connection:
        channel = connection.default_channel
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": letters}
        Queue(queue, queue_arguments=arguments).bind(channel).declare()
        Queue(letters).bind(channel).declare()
        for number, countdown in ((1, 900), (2, 600)):
            app.send_task(
                record.name,
                ("path", number),
                queue=Queue(queue, no_declare=True),
                countdown=countdown,
            )
        app.send_task(record.name, ("path", 3), queue=Queue(queue, no_declare=True))
        message = channel.basic_get(queue)
        channel.basic_reject(message.delivery_tag, requeue=False)

        due = asked("scheduled", "-Q", queue)
        assert [one["headers"]["argsrepr"] for one in due] == ["('path', 2)", "('path', 1)"]
        assert time.time() < due[0]["due_ms"] / 1000 < time.time() + 600
        assert raftmq("scheduled", "-Q", queue, "-n", "1").stdout.count(record.name) == 1
        dead = eventually(lambda: asked("dead", "-Q", f"{queue},{letters}"), 10, "the letter")
        assert [one["headers"]["argsrepr"] for one in dead] == ["('path', 3)"]
        shown = raftmq("dead", "-Q", letters).stdout.splitlines()
        assert shown[1].split()[0] == "rejected"
        assert queue in shown[1].split()
        for number in range(3):
            app.send_task(record.name, ("path", number), queue=queue)
        shown = raftmq("dead", "-Q", f"{queue},{letters}", "-n", "2").stdout
        assert "rejected" in shown, shown
        removed = asked("purge", "--task", record.name, "-Q", queue, "-f")["removed"]
        assert removed == {queue: 5}
        for name in (queue, letters):
            channel.queue_delete(name)


def test_dead_command_shows_no_time_for_parked_message(
    app: Celery, raftmq: Callable[..., subprocess.CompletedProcess[str]]
) -> None:
    name = f"plugin-{uuid.uuid4().hex}"
    with app.connection() as connection:
        channel = connection.default_channel
        Queue(name, queue_arguments={"x-delivery-limit": 0}).bind(channel).declare()
        app.send_task(record.name, ("path", 1), queue=Queue(name, no_declare=True))
        channel.basic_reject(channel.basic_get(name).delivery_tag, requeue=True)

        def parked() -> list[str]:
            return raftmq("dead", "-Q", name).stdout.splitlines()[1:]

        (row,) = eventually(parked, 10, "the dead message")
        assert row.split()[:3] == ["delivery_limit", "-", record.name]
        channel.queue_delete(name)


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
            workers = {one["worker"]: one for one in asked("status")["workers"]}
            seen: dict[str, Any] | None = workers.get("rep@test")
            return seen if seen is not None and seen["running"] else None

        one = eventually(busy_worker, 15, "the broker to know of the task")
        assert one is not None
        assert (one["pool"], one["slots"], one["free"], one["prefetch"]) == ("prefork", 2, 1, 2)
        assert [task[:2] for task in one["tasks"]] == [[sent.id, hang_once.name]]
        assert abs(one["tasks"][0][2] / 1000 - time.time()) < 60
        shown = raftmq("status").stdout
        assert sent.id in shown
        assert "rep@test" in shown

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
