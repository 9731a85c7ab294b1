"""Tests that a cluster that the latest release created can get five replicas after an upgrade."""

from pathlib import Path

import pytest

from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.cluster.members import done, raftmq
from tests.end_to_end.cluster.replicas import survive, voters_of, wait_replicas
from tests.upgrade.earlier import V0_2, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_upgraded_cluster_gets_five_replicas_once_finalized(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", V0_2)
    except NoHistory as why:
        pytest.skip(str(why))
    with MixedVersionCluster(tmp_path / "cluster", code, 5, RAFTMQ_HOLD_UPGRADES="true") as cluster:
        cluster.wait_ready()
        with celery_load(cluster.url, tmp_path) as load:
            for node in cluster.nodes:
                replace(cluster, node.id, kill=False)
                early = raftmq(cluster, "replicas", "5", "--yes")
                assert early.returncode == 1 and "upgrade" in early.stderr, early.stderr
            before = wait_replicas(cluster, 3)
            done(cluster, "finalize", "--yes")
            done(cluster, "replicas", "5", "--yes")
            wait_replicas(cluster, 5)
            survive(cluster, voters_of(before, 1)[:2], load)
