"""Tests that workers of 0.5.0 and current ones share a queue, with stock settings."""

import shutil
from contextlib import ExitStack

import pytest

from tests.kombu_transport.worker.failures.kept_site import APP, Site
from tests.support.celery_worker import lines_of
from tests.support.cluster import ROOT, Cluster
from tests.upgrade.earlier import V0_5, NoHistory, check_out

pytestmark = pytest.mark.slow


def test_old_and_new_workers_run_each_task_once_and_the_new_one_keeps_lost_ones(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", V0_5)
    except NoHistory as why:
        pytest.skip(str(why))
    for module in (APP, "tests.support.celery_app"):
        path = module.replace(".", "/") + ".py"
        (code / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, code / path)
    with Cluster(tmp_path / "cluster", nodes=1, shards=2) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        site = Site(cluster, tmp_path, stack)
        old = site.worker(concurrency=2, cwd=code, environment={"PYTHONPATH": str(code)})
        site.wait_running(held := site.send("run", "wait"))
        new = site.worker()
        new.wait_ready()
        results = [site.send("run", "wait", 0) for _ in range(100)]
        assert [each.get(40) for each in results] == [0] * 100
        site.wait_for(results[-1], "success")
        assert len({pid for each in results for (pid,) in lines_of(site.paths[each.id])}) == 2
        workers = (each for each in site.client.inspect("sessions") if each["info"])
        assert [each["client"]["version"] for each in workers].count("0.5.0") == 1
        old.kill()
        site.wait_for(held, "lost")
        assert site.kept_ids() == [held.id]
        assert {site.runs(each) for each in (held, *results)} == {1}
