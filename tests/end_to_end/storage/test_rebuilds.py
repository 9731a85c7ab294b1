"""Tests that a cluster under Celery load returns to three copies after faults of single disks."""

from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftlog.store.environment import DATA_FILE
from raftlog.store.journal import JOURNAL_FILE
from tests.end_to_end.celery_load import BACKLOG_MARK, celery_load
from tests.end_to_end.cluster.members import add, wait_settled
from tests.end_to_end.storage.disks import flip_a_bit, restored, resume, small
from tests.end_to_end.storage.rebuilds import (
    FAULTS,
    Fault,
    assert_audited,
    fail_in_turn,
    start_from,
    take_snapshot,
    wait_rebuilt,
)
from tests.end_to_end.traffic import assert_each_once, publish, receive
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import READY_S, Cluster, eventually
from tests.support.commands import raftmq
from tests.support.lost_disk import wipe

pytestmark = pytest.mark.slow

DISK_BYTES = 256 << 20
MATRIX = [
    pytest.param((fault,) * 3, kind, id=f"{fault.__name__}-{kind}", marks=pytest.mark.long)
    for fault in FAULTS
    for kind in ("plain", "tls")
]


@pytest.mark.parametrize(("faults", "kind"), [pytest.param(FAULTS, "tls", id="mixed"), *MATRIX])
def test_each_node_in_turn_is_rebuilt_without_a_command(
    tmp_path: Path, faults: tuple[Fault, ...], kind: str
) -> None:
    cluster = Cluster(tmp_path)
    url = cluster.url
    if kind == "tls":
        trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1", "localhost")
        cluster.settings.update(secured_by(trust))
        url = url.replace("raftmq://", f"raftmqs://admin:{PASSWORD}@") + f"?ca={trust.ca}"
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(contextmanager(small)(node.data_dir, DISK_BYTES))
        stack.enter_context(cluster).wait_ready()
        with celery_load(url, tmp_path) as load:
            fail_in_turn(cluster, faults, load)


@pytest.mark.long
def test_damage_that_the_scrubber_finds_is_repaired_on_each_node(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings={"RAFTMQ_SCRUB_PASS_MS": "1000"}) as cluster:
        cluster.wait_ready()
        with celery_load(cluster.url, tmp_path):
            for node in cluster.nodes:
                read = (node.data_dir / DATA_FILE).read_bytes
                eventually(lambda read=read: BACKLOG_MARK in read(), READY_S, "the data file")
                flip_a_bit(node, BACKLOG_MARK)
                wait_rebuilt(cluster, node)
                assert_audited(node, "damaged")
                assert node.metric("raftmq_damaged_records_total") == 0


@pytest.mark.long
def test_node_that_joined_later_is_rebuilt(cluster: Cluster) -> None:
    node = add(cluster, "n4")
    before = {each.node: each.votes for each in wait_settled(cluster).nodes}
    with celery_load(cluster.url, cluster.directory):
        for incarnation, fault in enumerate(FAULTS, 1):
            fault(cluster, node)
            wait_rebuilt(cluster, node, incarnation)
    assert {each.node: each.votes for each in wait_settled(cluster).nodes} == before


@pytest.mark.long
def test_nodes_of_a_restored_cluster_are_rebuilt(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with Cluster(tmp_path / "old", nodes=1) as old:
        old.wait_ready()
        publish(old.url, "kept", range(50))
        assert raftmq("backup", file, "--url", old.url, cwd=tmp_path).returncode == 0
    with restored(file, tmp_path / "new", 3) as cluster:
        resume(cluster)
        with celery_load(cluster.url, tmp_path) as load:
            fail_in_turn(cluster, FAULTS, load)
        assert_each_once(receive(cluster.url, "kept", 50), 50)


@pytest.mark.long
def test_wiped_node_that_starts_before_its_peers_is_rebuilt(cluster: Cluster) -> None:
    publish(cluster.url, "kept", range(50))
    wait_settled(cluster)
    node, *others = cluster.nodes
    for other in others:
        cluster.kill(other)
    wipe(cluster, node)
    eventually(lambda: node.http("/status")[0] == 200, READY_S, "it to stop waiting for them")
    cluster.start()
    wait_rebuilt(cluster, node)
    assert_each_once(receive(cluster.url_of(node), "kept", 50), 50)


@pytest.mark.long
def test_node_whose_old_disk_reappears_is_rebuilt_again(cluster: Cluster) -> None:
    node = cluster.node("n2")
    with celery_load(cluster.url, cluster.directory):
        old_disk = take_snapshot(cluster, node)
        wipe(cluster, node)
        wait_rebuilt(cluster, node)
        assert_audited(node, "empty")
        start_from(cluster, node, old_disk)
        wait_rebuilt(cluster, node, 2)
        assert_audited(node, "replaced", 2)


@pytest.mark.long
@pytest.mark.parametrize("damage", ["header", "pages", "truncated", "no data file", "journal"])
def test_node_with_an_unreadable_file_is_rebuilt(cluster: Cluster, damage: str) -> None:
    publish(cluster.url, "kept", range(50))
    wait_settled(cluster)
    node = cluster.node("n2")
    assert cluster.terminate(node) == 0
    file = node.data_dir / (JOURNAL_FILE if damage == "journal" else DATA_FILE)
    data = file.read_bytes()
    head, rest = data[:8192], data[8192:]
    if damage == "no data file":
        file.unlink()
    elif damage == "truncated":
        file.write_bytes(head)
    elif damage == "pages":
        file.write_bytes(head + bytes(len(rest)))
    else:
        file.write_bytes(b"x" * len(head) + rest)
    cluster.restart(node)
    wait_rebuilt(cluster, node)
    assert_each_once(receive(cluster.url_of(node), "kept", 50), 50)


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_node_that_began_as_a_single_server_is_rebuilt(tmp_path: Path, fault: Fault) -> None:
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        first = cluster.node("n1")
        add(cluster, "n2")
        add(cluster, "n3")
        # It lists only itself, and like a node on its own machine, not at the default address.
        arguments = cluster.arguments
        cluster.arguments = lambda node: [
            word.replace("n1:127.0.0.1", "n1:localhost") for word in arguments(node)
        ]
        with celery_load(cluster.url, tmp_path):
            fault(cluster, first)
            wait_rebuilt(cluster, first)
