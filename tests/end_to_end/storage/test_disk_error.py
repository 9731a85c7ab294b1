"""Tests that a node exits after one failed write or fsync, without confirming it.

The disk is real. A preloaded library (failing_disk.c) makes a single call on the data file or the
journal fail with EIO. A retry would succeed and hide the loss of the data from the failed call, so
the node must not retry.
"""

import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.storage.stalls import c_compiler
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, ClusterNode, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of the compiled failing_disk.c library."""
    compiler = c_compiler()
    if compiler is None:
        pytest.skip("no C compiler to build the failing disk with")
    built = tmp_path_factory.mktemp("failing_disk") / "failing_disk.so"
    source = Path(__file__).with_name("failing_disk.c")
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-O1", "-o", built, source, "-ldl"], check=True, timeout=60
    )
    return built


class FailingDisk:
    """The files that trigger a node's disk failure and record the calls that follow."""

    def __init__(self, directory: Path, library: Path, call: str) -> None:
        self.when, self.log = directory / "fail_now", directory / "calls_after"
        self.environment = {
            "LD_PRELOAD": str(library),
            "FAIL_CALL": call,
            "FAIL_WHEN": str(self.when),
            "FAIL_LOG": str(self.log),
        }

    def fail(self) -> None:
        self.when.touch()

    @property
    def calls(self) -> list[str]:
        """The failed call and all later calls on the data file and the journal."""
        return self.log.read_text().split() if self.log.exists() else []


def start_with(cluster: Cluster, node: ClusterNode, disk: FailingDisk | None) -> None:
    """Start a stopped node with a failing disk, or a healthy one if `disk` is None."""
    before = dict(cluster.settings)
    cluster.settings.update(disk.environment if disk is not None else {})
    cluster.restart(node)
    cluster.settings.clear()
    cluster.settings.update(before)


def assert_ended_by(disk: FailingDisk, node: ClusterNode, call: str) -> None:
    eventually(lambda: not node.running, 15, f"{node.id}, whose disk failed, to stop")
    assert node.process is not None
    assert node.process.returncode == 1, node.log()[-3000:]
    last_words = node.log()[-3000:]
    assert "check the disk" in last_words and "Input/output error" in last_words, last_words
    assert disk.calls[0] == call
    # LMDB itself restores the old meta page after failing to write a new one.
    assert disk.calls[1:] in ([], ["meta"]), "it has tried again"


IN_THREAD = {"RAFTMQ_WRITE_THREAD_US": "0"}


@pytest.mark.parametrize(
    ("call", "settings"),
    [
        *((call, {}) for call in ("sync", "data", "meta", "append", "journal")),
        *((call, IN_THREAD) for call in ("sync", "journal")),
    ],
)
def test_disk_error_stops_node_without_confirming_failed_write(
    tmp_path: Path, library: Path, call: str, settings: dict[str, str]
) -> None:
    """With a single node, any premature confirm shows up as a lost message."""
    raftmq("--version", cwd=tmp_path, timeout_s=60)  # or the restart would wait for a fork server
    cluster = Cluster(tmp_path, nodes=1, settings=settings)
    (node,) = cluster.nodes
    disk = FailingDisk(tmp_path, library, call)
    start_with(cluster, node, disk)
    try:
        cluster.wait_ready()
        with Publisher(cluster.url, "work") as publisher:
            publisher.wait_more(50)
            disk.fail()
            assert_ended_by(disk, node, call)
            start_with(cluster, node, None)
            cluster.wait_ready()
            publisher.wait_more(50)
        assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
    finally:
        cluster.stop()


@pytest.mark.parametrize("call", ["sync", "journal"])
def test_cluster_survives_disk_error_and_node_rejoins(
    tmp_path: Path, library: Path, call: str
) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, "work") as publisher:
            publisher.wait_more(50)
            node = cluster.leader_of_queue("work")
            disk = FailingDisk(tmp_path, library, call)
            cluster.terminate(node)
            start_with(cluster, node, disk)
            cluster.wait_ready()
            publisher.wait_more(50)
            disk.fail()
            assert_ended_by(disk, node, call)
            publisher.wait_more(50)
            start_with(cluster, node, None)
            cluster.wait_ready()
            publisher.wait_more(50)
        cluster.wait_caught_up()
        assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
