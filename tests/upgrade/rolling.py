"""Starts a cluster of an earlier release and upgrades its nodes."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.cluster import READY_S, eventually
from tests.support.commands import raftmq
from tests.support.long_variants import long_cases
from tests.upgrade.earlier import LATEST, MixedVersionCluster, NoHistory, check_out


def oldest_and_latest(cases: Sequence[str]) -> list[object]:
    """Mark all other cases as `long`, so that a further release does not lengthen CI."""
    return [cases[0], *long_cases(cases[1:-1]), cases[-1]]


@pytest.fixture
def release() -> str:
    return LATEST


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


def replace(cluster: MixedVersionCluster, id: str, *, kill: bool, code: Path | None = None) -> None:
    """Stop or kill a node, and restart it with the current code or with the checkout `code`."""
    if kill:
        cluster.kill(id)
    else:
        assert cluster.terminate(id) == 0
    if code is None:
        cluster.earlier.remove(id)
    else:
        cluster.earlier.add(id)
        cluster.stepping[id] = code
    cluster.restart(id)
    cluster.wait_ready()


def upgrade_stopped(cluster: MixedVersionCluster) -> None:
    """Stop all nodes, and start them with the current code."""
    for node in cluster.nodes:
        if node.process.poll() is None:
            assert cluster.terminate(node) == 0
    cluster.earlier.clear()
    for node in cluster.nodes:
        cluster.restart(node)
    cluster.wait_ready()


def finalize(cluster, folder):
    """Wait until the running version has recorded its level, which can be after it is ready."""
    words = ("cluster", "finalize", "--yes", "--url", cluster.nodes[0].http_url)
    eventually(lambda: raftmq(*words, cwd=folder).returncode == 0, READY_S, "the finalization")
