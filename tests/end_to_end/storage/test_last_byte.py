"""Tests that a node survives a disk on which another program has taken the last byte."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client
from broker.server.audit_writer import AuditWriter
from broker.server.markers import Marker
from broker.server.resources import BALLAST_FILE
from broker.wire.access import AuditRecord
from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.storage.disks import DISK_OF_ONE_BYTES, fill_disk, small
from tests.end_to_end.storage.rebuilds import request_rebuild, wait_logged, wait_rebuilt
from tests.end_to_end.traffic import assert_each_once, publish, receive
from tests.support.cluster import READY_S, Cluster, eventually
from tests.support.host import fixed_space
from tests.support.lost_disk import empty

pytestmark = pytest.mark.slow

PAUSE = "node n3 will start again in 5 s"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    yield from small(tmp_path / "n3" / "data", DISK_OF_ONE_BYTES)


def take_last_byte(cluster: Cluster, disk: Path) -> Path:
    """Leave n3 no space to merge its journal, not even that of the ballast file."""
    cluster.pause("n3")
    (disk / BALLAST_FILE).unlink()
    other = fill_disk(disk)
    cluster.resume("n3")
    return other


@pytest.mark.parametrize(
    "settings", [{}, pytest.param({"RAFTMQ_WRITE_THREAD_US": "0"}, marks=pytest.mark.long)]
)
def test_failed_write_does_not_end_process(
    tmp_path: Path, disk: Path, settings: dict[str, str]
) -> None:
    """A node that measures the full disk in time stands aside instead, and no write fails."""
    with Cluster(tmp_path, settings=settings | fixed_space(disk)) as cluster:
        cluster.wait_ready()
        node = cluster.node("n3")
        with celery_load(cluster.url, tmp_path) as load:
            other = take_last_byte(cluster, disk)
            with Client(cluster.url) as client:  # larger than the free pages of the data file
                client.results.put("large", os.urandom(4 << 20))
            wait_logged(node, PAUSE)
            load.wait_more()
            other.unlink()
            wait_rebuilt(cluster, node, incarnation=0)


@pytest.mark.long
def test_store_that_cannot_be_opened_is_rebuilt_on_request(tmp_path: Path, disk: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        node = cluster.node("n3")
        publish(cluster.url, "work", range(200))
        other = take_last_byte(cluster, disk)
        eventually(lambda: node.log().count(PAUSE) == 2, READY_S, "opening to fail too")
        assert cluster.terminate(node, timeout_s=3) == 0
        request_rebuild(node)
        cluster.restart(node)
        wait_logged(node, "deleting the previous data")
        other.unlink()
        wait_rebuilt(cluster, node)
        assert_each_once(receive(cluster.url, "work", 200), 200)


@pytest.mark.long
def test_empty_node_waits_for_space_within_one_rebuild(tmp_path: Path, disk: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        node = cluster.node("n3")
        cluster.kill(node)
        empty(node)
        other = fill_disk(disk)
        cluster.restart(node)
        wait_logged(node, PAUSE)
        other.unlink()
        wait_rebuilt(cluster, node, incarnation=1)


def test_marker_needs_no_free_block(disk: Path) -> None:
    fill_disk(disk)
    Marker.KEEP.write(disk, "forked")
    assert Marker.KEEP.read(disk) == f"{disk / 'keep'} exists"


def test_audit_file_is_completed_once_there_is_space(disk: Path) -> None:
    def write(action: str) -> None:
        fields = {"at": "2026-01-01T12:00:00Z", "node": "n3", "user": "", "address": ""}
        audit.write(AuditRecord(**fields, did=action, what={}, outcome="done"))

    audit, other = AuditWriter(disk), fill_disk(disk)
    write("first")
    write("second")
    other.unlink()
    write("third")
    assert [each.did for each in AuditWriter(disk).records()] == ["first", "second", "third"]
