"""Cluster fixtures: one per test for destructive tests, or one shared per module."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.leaders import wait_balanced
from tests.support.cluster import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A ready three-node cluster for a single test."""
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        yield cluster


@pytest.fixture(scope="module")
def calm_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """A ready three-node cluster shared by a module's tests, which must not disrupt it."""
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.wait_ready()
        tests = (each for each in request.session.items if each.path == request.path)
        if any(each.get_closest_marker("timing") for each in tests):
            wait_balanced(cluster)  # a move to the preferred leader would restart leases
        yield cluster
