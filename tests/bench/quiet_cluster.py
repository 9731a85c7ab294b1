"""A cluster for a measurement: the nodes' logs are printed only if something has failed."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import TypeVar

from tests.support.cluster import Cluster

AnyCluster = TypeVar("AnyCluster", bound=Cluster)


@contextmanager
def quietly_running(cluster: AnyCluster) -> Iterator[AnyCluster]:
    """Started, and ready."""
    try:
        cluster.start()
        cluster.wait_ready()
        yield cluster
    except BaseException:
        cluster.stop()
        raise
    with redirect_stdout(io.StringIO()):
        cluster.stop()


def pids_of(cluster: Cluster) -> list[int]:
    """Of the nodes that run."""
    return [node.process.pid for node in cluster.running if node.process is not None]
