"""Tests that the unique tasks that the latest release has queued run after an upgrade."""

import sys

import pytest

from broker.testing.celery_worker import use_test_broker
from tests.kombu_transport.app import unique_app as tasks
from tests.kombu_transport.app.unique_workers import runs, values, worker_of
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed
from tests.upgrade.earlier import LATEST, MixedVersionCluster, NoHistory, check_out

STORE = """
import sys
from datetime import UTC, datetime, timedelta
from celery import Celery

url, page = sys.argv[1:]
app = Celery("unique", broker=url)
eta = datetime.now(UTC) + timedelta(seconds=2)
for version in ("first", "second"):
    headers = {"x-unique-task": "page", "x-key": "north"}
    app.send_task("late", [page, version], task_id=version, headers=headers, eta=eta)
"""


@pytest.mark.slow
def test_stored_unique_calls_run(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", LATEST)
    except NoHistory as why:
        pytest.skip(str(why))
    page, log = str(tmp_path / "page"), tmp_path / "log"
    (program := tmp_path / "store.py").write_text(STORE)
    with (
        MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster,
        entry_points_installed(tmp_path / "caller"),
        use_test_broker(tasks.app, cluster.url),
        log.open("wb") as output,
    ):
        cluster.wait_ready()
        command = [sys.executable, str(program), cluster.url, page]
        assert cluster.run_earlier(command, tmp_path, output).wait(60) == 0, log.read_text()
        cluster.kill("n1")
        cluster.earlier.clear()
        cluster.restart("n1")
        cluster.wait_ready()
        # A waiting worker would take the first call before the second one has joined it.
        eventually(lambda: cluster.queue("celery").ready, 30, "the calls to become due")
        results = map(tasks.app.AsyncResult, ("first", "second"))
        with worker_of(cluster.url, tmp_path, pool="solo") as worker:
            assert (values(*results), runs(page)) == (["second", "second"], ["second"])
            worker.kill()
