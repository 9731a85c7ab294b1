"""Starts a cluster of an earlier release and upgrades its nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out


@pytest.fixture
def cluster(tmp_path: Path, release: str) -> Iterator[MixedVersionCluster]:
    """Yield a three-node cluster of an earlier release."""
    try:
        code = check_out(tmp_path / "earlier", release)
    except NoHistory as why:
        pytest.skip(str(why))
    with MixedVersionCluster(tmp_path / "cluster", code) as cluster:
        cluster.wait_ready()
        yield cluster


def replace(cluster: MixedVersionCluster, id: str, *, kill: bool) -> None:
    """Stop or kill a node and restart it with the current code."""
    if kill:
        cluster.kill(id)
    else:
        assert cluster.terminate(id) == 0
    cluster.earlier.remove(id)
    cluster.restart(id)
    cluster.wait_ready()
