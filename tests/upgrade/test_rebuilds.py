"""Tests that a cluster that the latest release created repairs itself after an upgrade."""

from pathlib import Path

import pytest

from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.cluster.members import done
from tests.end_to_end.storage.rebuilds import (
    FAULTS,
    fail_in_turn,
    start_from,
    take_snapshot,
    wait_rebuilt,
)
from tests.upgrade.earlier import V0_2, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_upgraded_nodes_are_rebuilt(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", V0_2)
    except NoHistory as why:
        pytest.skip(str(why))
    with MixedVersionCluster(tmp_path / "cluster", code, RAFTMQ_HOLD_UPGRADES="true") as cluster:
        cluster.wait_ready()
        first = cluster.node("n1")
        with celery_load(cluster.url, tmp_path) as load:
            before_upgrade = take_snapshot(cluster, first)
            for node in cluster.nodes:
                replace(cluster, node.id, kill=False)
            done(cluster, "finalize", "--yes")
            fail_in_turn(cluster, FAULTS, load)
            start_from(cluster, first, before_upgrade)
            wait_rebuilt(cluster, first, 2)
