"""Tests that every call of a unique task runs on a node that predates unique tasks."""

import pytest

from broker.testing.celery_worker import use_test_broker
from tests.kombu_transport.app import unique_app as tasks
from tests.kombu_transport.app.unique_workers import runs, values, worker_of
from tests.support.entry_points import entry_points_installed
from tests.upgrade.earlier import FOURTH, MixedVersionCluster, NoHistory, check_out


@pytest.mark.slow
def test_earlier_node_runs_every_call_and_worker_warns_once(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", FOURTH)
    except NoHistory as why:
        pytest.skip(str(why))
    page = str(tmp_path / "page")
    with (
        MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster,
        entry_points_installed(tmp_path / "caller"),
        use_test_broker(tasks.app, cluster.url),
    ):
        cluster.wait_ready()
        calls = [tasks.debounced.delay(page, version) for version in "abc"]
        with worker_of(cluster.url, tmp_path, pool="solo") as worker:
            assert values(*calls) == runs(page) == ["a", "b", "c"]
            worker.kill()
    assert worker.log().count("Unique tasks are not being merged") == 1
