"""Cluster fixtures: one per test for destructive tests, or one shared per module."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A settled three-node cluster for a single test."""
    with Cluster(tmp_path) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def calm_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A settled three-node cluster shared by a module's tests, which must not disrupt it."""
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_settled()
        yield cluster
