"""Runs a benchmark cluster and prints the nodes' logs only on failure."""

import io
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout

from tests.support.cluster import Cluster


@contextmanager
def quietly_running[AnyCluster: Cluster](cluster: AnyCluster) -> Iterator[AnyCluster]:
    """Start the cluster, wait until it is ready, and stop it on exit."""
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
    """Return the process IDs of the running nodes."""
    return [node.process.pid for node in cluster.running if node.process is not None]
