"""One write or sync that the disk refuses ends the process, before anything hangs on it.

The disk is real; a library loaded before libc (failing_disk.c) makes one call on the data file or
the journal fail with EIO, and then never again. A node that tried once more would get away with
it, and with having lost what the failed call was about: so it must not try.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.stalls import c_compiler
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The failing disk, compiled."""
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
    """The files by which a node's disk is made to fail, and tells of it."""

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
        """The call that failed, and all on both files since."""
        return self.log.read_text().split() if self.log.exists() else []


def start_with(cluster: Cluster, node: ClusterNode, disk: FailingDisk | None) -> None:
    """Start a node that is down, on this disk."""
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
    # LMDB itself puts an old meta page back after it could not write a new one.
    assert disk.calls[1:] in ([], ["meta"]), "it has tried again"


IN_THREAD = {"RAFTMQ_WRITE_THREAD_US": "0"}


@pytest.mark.parametrize(
    ("call", "settings"),
    [
        *((call, {}) for call in ("sync", "data", "meta", "append", "journal")),
        *((call, IN_THREAD) for call in ("sync", "journal")),
    ],
)
def test_a_failed_call_ends_the_process_and_nothing_was_confirmed_by_it(
    tmp_path: Path, library: Path, call: str, settings: dict[str, str]
) -> None:
    """A node alone: each confirm hangs on this disk, so a wrong one is a lost message."""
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
def test_the_other_nodes_go_on_and_the_node_comes_back(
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
        cluster.wait_level()
        assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
