"""Tests that a worker's threads neither trigger warnings nor delay its exit."""

import signal
from contextlib import contextmanager

import pytest
from celery import Celery

from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@contextmanager
def running(cluster, folder, **options):
    """Yield a worker, and a function that sends it a task."""
    queue, url = folder.name, cluster.url
    application = "tests.kombu_transport.worker.strict_app"
    with (
        Worker(url, folder, queue=queue, application=application, **options) as worker,
        Celery(broker=url, backend=url, set_as_current=False) as app,
    ):
        worker.wait_ready()
        yield worker, lambda name, *args: app.send_task(name, args, queue=queue)


def test_worker_and_tasks_fork_with_warnings_as_errors(single, tmp_path):
    arguments = ("--max-tasks-per-child", "1")
    with running(single, tmp_path, arguments=arguments) as (worker, send):
        assert len({send("fork").get(timeout=20) for _ in range(3)}) == 3
        worker.process.terminate()
        assert worker.process.wait(30) == 0
        assert "Warning" not in worker.log()


def test_embedded_beat_forks_before_the_threads_of_bootsteps_start(single, tmp_path):
    arguments = ("--beat", "--schedule", str(tmp_path / "schedule"))
    with running(single, tmp_path, pool="solo", arguments=arguments) as (worker, _):
        (fork,) = [line for line in worker.log().splitlines() if "forking beside" in line]
        assert "raftmq-chords" not in fork


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGQUIT], ids=["warm", "cold"])
def test_shutdown_does_not_search_the_heap_for_each_thread(single, tmp_path, how):
    with running(single, tmp_path, pool="threads", concurrency=2) as (worker, send):
        if how == signal.SIGQUIT:
            send("wait", str(tmp_path / "started"))
            eventually((tmp_path / "started").exists, 20, "the task to start")
        send("keep_greenlet").get(timeout=20)
        worker.process.send_signal(how)
        worker.process.wait(30)
        assert "searching the heap" not in worker.log()
