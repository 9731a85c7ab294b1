"""Tests that released and current workers share a queue and each other's checkpoints."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from celery import Celery

from broker.client import Client, TaskFilter
from tests.support.celery_worker import lines_of
from tests.support.cluster import ROOT, Cluster, eventually, python_environment
from tests.upgrade.earlier import NoHistory, check_out

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SOON_S = 60


@contextmanager
def worker_of(url, folder, name, code):
    command = [sys.executable, "-m", "celery", "-A", "resuming_app", "worker", "-n", name]
    command += ["-c", "1", "--without-mingle", "--without-gossip"]
    environment = python_environment(PYTHONPATH=str(code), RESUMING_URL=url, RESUMING_RELEASE=name)
    with (folder / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(SOON_S)
        print((folder / f"{name}.log").read_text())


class Export:
    """A task with four items, which waits at some of them."""

    def __init__(self, app, folder, *waits):
        self.folder = folder
        folder.mkdir()
        for item in waits:
            (folder / str(item)).touch()
        self.result = app.send_task("export", (str(folder), 4))

    def items(self):
        return [" ".join(line) for line in lines_of(self.folder / "items")]

    def wait_at(self, item):
        eventually(lambda: item in self.items(), SOON_S, item)

    def proceed(self, item):
        (self.folder / str(item)).unlink()


@pytest.mark.parametrize(("leaving", "staying"), [("old", "new"), ("new", "old")])
def test_workers_share_queue_and_resume_each_others_tasks(tmp_path, leaving, staying):
    try:
        code = {"old": check_out(tmp_path / "earlier"), "new": ROOT}
    except NoHistory as why:
        pytest.skip(str(why))
    shutil.copy(Path(__file__).with_name("resuming_app.py"), tmp_path)
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path / "cluster", nodes=1, shards=2))
        cluster.wait_ready()
        url = cluster.url
        app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
        worker = stack.enter_context(worker_of(url, tmp_path, leaving, code[leaving]))
        long = Export(app, tmp_path / "long", 1)
        long.wait_at(f"{leaving} 1")

        stack.enter_context(worker_of(url, tmp_path, staying, code[staying]))
        short = Export(app, tmp_path / "short")
        assert Path(short.result.get(timeout=SOON_S)).is_relative_to(code[staying])

        worker.terminate()
        client = stack.enter_context(Client(url))
        eventually(lambda: cluster.queue("celery").consumers == 1, SOON_S, "the shutdown")
        long.proceed(1)
        assert Path(long.result.get(timeout=SOON_S)).is_relative_to(code[staying])
        assert long.items() == [f"{leaving} 0", f"{leaving} 1", f"{staying} 2", f"{staying} 3"]
        assert worker.wait(SOON_S) == 0

        def states():
            return sorted(
                run.state for run in client.tasks.runs(TaskFilter(task_id=long.result.id))
            )

        eventually(lambda: states() == ["interrupted", "success"], SOON_S, "both runs")
