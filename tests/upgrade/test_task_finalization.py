"""Tests task finalization in a mix of old and current workers, nodes and clients."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery

from broker.client import Client
from broker.wire.tasks import TaskFilter
from tests.kombu_transport.lifecycle.support import lose_next_task
from tests.support.celery_worker import lines_of
from tests.support.cluster import READY_S, ROOT, eventually, python_environment
from tests.support.entry_points import entry_points_installed
from tests.upgrade.earlier import SECOND, THIRD, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace

APP = Path(__file__).with_name("ends_app.py")


class Programs:
    """Runs the test application with the code of one release."""

    def __init__(self, code: Path, url: str, folder: Path) -> None:
        self.code, self._folder = code, folder
        self._environment = python_environment(PYTHONPATH=str(code), ENDS_URL=url)

    def run(self, *words: str) -> list[str]:
        command = [sys.executable, APP.name, *words]
        done = subprocess.run(
            command, cwd=self._folder, env=self._environment, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode().split()

    @contextmanager
    def worker(self) -> Iterator[None]:
        log = self._folder / "worker.log"
        words = ["-m", "celery", "-A", APP.stem, "worker", "--pool", "solo", "--loglevel", "INFO"]
        with log.open("wb") as output:
            worker = subprocess.Popen(
                [sys.executable, *words, "--without-mingle"],
                cwd=self._folder,
                env=self._environment,
                stdout=output,
                stderr=output,
            )
        try:
            eventually(lambda: " ready." in log.read_text(), READY_S, "the worker")
            yield
            worker.terminate()
            assert worker.wait(READY_S) == 0, log.read_text()
        finally:
            worker.kill()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "release",
    [pytest.param(SECOND, marks=pytest.mark.slow), pytest.param(THIRD, marks=pytest.mark.long)],
)
def test_old_worker_does_not_run_tasks_pending_finalization(tmp_path: Path, release: str) -> None:
    try:
        code = check_out(tmp_path / "earlier", release)
    except NoHistory as why:
        pytest.skip(str(why))
    shutil.copy(APP, tmp_path)
    with (
        MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster,
        entry_points_installed(tmp_path / "installed"),
        Celery("ends", broker=cluster.url, backend=cluster.url, set_as_current=False) as app,
    ):
        app.conf.task_default_queue = "ends"
        old, new = (Programs(each, cluster.url, tmp_path) for each in (code, ROOT))

        def is_run_by(programs: Programs, word: str, **options: object) -> bool:
            result = app.send_task("note", (word,), **options)
            return Path(result.get(timeout=READY_S)).is_relative_to(programs.code)

        # While the node is old, behavior is unchanged and removed tasks are not finalized.
        cluster.wait_ready()
        once = {"headers": {"x-deduplication-id": "once"}}
        with new.worker():
            old.run("send", "purged too early")
            assert is_run_by(new, "mixed", **once)
            app.send_task("note", ("merged too early",), **once)
            replace(cluster, "n1", kill=False)
            assert is_run_by(new, "upgraded")
            # wait until the shard starts recording removed tasks
            with Client(cluster.url) as client:

                def counts_a_purge() -> bool:
                    app.send_task("note", ("purged",), countdown=600, ignore_result=True)
                    app.control.purge()
                    return any(run.state == "revoked" for run in client.tasks.history().runs)

                eventually(counts_a_purge, READY_S, "ends of all tasks")

        lost = app.send_task("note", ("lost",))
        lose_next_task(cluster.url, "ends")
        purged, _, file = old.run("send", "purged")
        assert Path(file).is_relative_to(code)
        twice = {"headers": {"x-deduplication-id": "twice"}}
        with old.worker(), Client(cluster.url) as client:
            assert is_run_by(old, "first", **twice)
            merged = app.send_task("note", ("merged",), **twice)
            ended = TaskFilter(task_id=merged.id)
            eventually(lambda: client.tasks.history(ended).runs, READY_S, "its record")
            assert is_run_by(old, "last")
            assert not merged.ready() and not app.AsyncResult(purged).ready()
            assert lost.ready() == (release == THIRD)
        with new.worker():
            assert old.run("get", purged) == ["TaskRevokedError"]
            assert Path(merged.get(timeout=READY_S)).is_relative_to(code)
            assert isinstance(lost.get(timeout=READY_S, propagate=False), WorkerLostError)
        app.backend.client.close()
    assert lines_of(tmp_path / "lines") == [["mixed"], ["upgraded"], ["first"], ["last"]]
