"""Tests changed queue arguments beside the previous release's nodes, workers and producers."""

import pytest

from tests.kombu_transport.worker.bootsteps.test_arguments import NEW, OLD, Site
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import finalize, replace


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_different_declarations_work_at_each_stage_of_an_upgrade(tmp_path):
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    with MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        finalize(cluster, tmp_path)
        with Site(cluster.url, tmp_path) as site:
            earlier = site.worker("earlier", "old", code=code)

            def deploy_without_effect(stage):
                worker = site.worker(stage, "new")
                site.producer(stage, "new")()
                site.expect(OLD, 2)
                assert "upgrade is finalized" in worker.log() and worker.stop() == 0

            deploy_without_effect("old-node")
            cluster.settings["RAFTMQ_HOLD_UPGRADES"] = "true"
            replace(cluster, "n1", kill=False)
            deploy_without_effect("held")
            finalize(cluster, tmp_path)
            site.worker("finalized", "new")
            site.expect(NEW, 2)
            site.reconnect(earlier)
            site.producer("late", "old", code=code)()
            site.expect(NEW, 2)
