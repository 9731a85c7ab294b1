"""Tests for `raftmq node recover --in-place` on real nodes."""

import resource
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from kombu import Connection

from broker.backup.in_place import InPlaceRecovery
from broker.backup.recovery_links import RecoveryLinks
from broker.config import Config, Peer
from broker.errors import Unavailable
from broker.server.markers import Marker
from broker.server.recovery.files import WORK, kept_copies
from broker.server.recovery.messages import CHUNK_BYTES, HoldNode
from tests.end_to_end.cluster.members import wait_settled
from tests.end_to_end.storage.rebuilds import start_from, take_snapshot, wait_rebuilt
from tests.end_to_end.traffic import assert_each_once, publish, queue_named, receive
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.commands import assert_refused, raftmq
from tests.support.lost_disk import empty, wipe

pytestmark = pytest.mark.slow

COUNT = 20
QUEUES = [f"q{number}" for number in range(6)]
ADVICE = "`raftmq node recover --in-place`"


def restore_snapshots(cluster: Cluster, outdated: int = 2) -> None:
    """Start the first nodes from copies that predate the messages in `QUEUES`."""
    cluster.wait_ready()
    wait_settled(cluster)
    older, newer = cluster.nodes[:outdated], cluster.nodes[outdated:]
    snapshots = [take_snapshot(cluster, node) for node in older]
    for queue in QUEUES:
        publish(cluster.url, queue, range(COUNT))
    for node in older:
        cluster.terminate(node)
    for node in newer:
        cluster.terminate(node)
        cluster.restart(node)
        eventually(lambda node=node: node.http("/status")[0] == 200, READY_S, "a node to start")
    for node, snapshot in zip(older, snapshots, strict=True):
        start_from(cluster, node, snapshot)
        wait_advised(cluster, node)


def wait_advised(cluster: Cluster, node: ClusterNode, text: str = "from snapshots") -> None:
    def is_advised() -> bool:
        done = raftmq("status", "--url", cluster.url_of(node), cwd=cluster.directory)
        return all(each in done.stdout + done.stderr for each in (ADVICE, text))

    eventually(is_advised, READY_S, f"the status of {node.id} to name the command")


def recover(cluster: Cluster, name: str = "test", **more: str) -> CompletedProcess[str]:
    words = [*cluster.arguments(cluster.nodes[0])[3:], "recover", "--in-place"]
    words += ["--accept-loss", name] if name else []
    return raftmq(*words, cwd=cluster.directory, timeout_s=120, **cluster.settings | more)


@contextmanager
def by_steps(cluster: Cluster) -> Iterator[tuple[InPlaceRecovery, RecoveryLinks]]:
    peers = tuple(Peer(node.id, "127.0.0.1", node.peer_port) for node in cluster.nodes)
    own = cluster.nodes[0]
    config = Config(cluster_nodes=peers, peer_port=own.peer_port, data_dir=str(own.data_dir))
    with closing(RecoveryLinks(config)) as links:
        yield InPlaceRecovery(config, links), links


def assert_recovers(cluster: Cluster) -> None:
    done = recover(cluster)
    assert done.returncode == 0, done.stderr
    cluster.wait_ready()
    assert all(cluster.queue(queue).is_paused for queue in QUEUES)
    done = raftmq("cluster", "resume", "--url", cluster.url, cwd=cluster.directory)
    assert done.returncode == 0, done.stderr
    for queue in QUEUES:
        assert_each_once(receive(cluster.url, queue, COUNT), COUNT)
    assert not [node.id for node in cluster.nodes if "Traceback" in node.log()]


def is_untouched(cluster: Cluster) -> bool:
    paths = [node.data_dir for node in cluster.nodes]
    return not any(kept_copies(path) or Marker.RECOVERY.is_in(path) for path in paths)


def test_advice_of_status_recovers_paused_and_keeps_the_copies(cluster: Cluster) -> None:
    large = "x" * 3 * CHUNK_BYTES
    with Connection(cluster.url) as connection, connection.Producer() as producer:
        producer.publish(large, routing_key="large", declare=[queue_named("large")])
    assert_refused(recover(cluster), "no recovery is needed")
    with by_steps(cluster) as (_, links), pytest.raises(Unavailable, match="working majority"):
        links.require({"n1": HoldNode(b"")})
    restore_snapshots(cluster)
    wait_advised(cluster, cluster.node("n3"))
    assert [cluster.node("n1").http(path)[0] for path in ("/health", "/ready")] == [200, 503]
    assert "--accept-loss" in recover(cluster, "").stderr
    assert "nothing was changed" in recover(cluster, "shop").stderr
    assert is_untouched(cluster)

    assert_recovers(cluster)
    assert receive(cluster.url, "large", 1) == [(large, False)]
    cluster.stop()
    path = cluster.node("n3").data_dir
    (copy,) = kept_copies(path)
    words = ("node", "recover", "file", "--data-dir", copy, "--accept-loss", "test")
    assert raftmq(*words, cwd=cluster.directory).returncode == 0
    erase = ("node", "compact", "--erase-deleted", "--data-dir", path)
    assert copy.name in raftmq(*erase, cwd=cluster.directory).stderr
    shutil.rmtree(copy)
    assert raftmq(*erase, cwd=cluster.directory).returncode in (0, 3)  # 3: uncommitted entries


@pytest.mark.long
def test_five_nodes_recover_although_shard_zero_has_a_majority(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=5, shards=8, settings={"RAFTMQ_NO_AUTO_REPAIR": "1"}) as cluster:
        restore_snapshots(cluster)
        for node in cluster.nodes:
            wait_advised(cluster, node)
        assert_recovers(cluster)


@pytest.mark.long
def test_recovery_needs_every_node_and_accepts_an_empty_one(cluster: Cluster) -> None:
    restore_snapshots(cluster)
    cluster.kill(lost := cluster.node("n2"))
    assert_refused(recover(cluster), "node n2: no response", "Start every node")
    empty(lost)
    cluster.restart(lost)
    assert_recovers(cluster)
    wait_settled(cluster)
    wipe(cluster, lost)
    wait_rebuilt(cluster, lost)


@pytest.mark.long
@pytest.mark.parametrize("committed", [[], ["n2"], ["n1", "n2"]])
def test_interrupted_recovery_waits_for_the_command(cluster: Cluster, committed: list[str]) -> None:
    restore_snapshots(cluster)
    with by_steps(cluster) as (recovery, _):
        recovery.prepare(recovery.plan(), print)
        recovery.commit(committed)
    for node in cluster.nodes:
        cluster.kill(node)
    cluster.start()
    wait_advised(cluster, cluster.node("n3"), "stopped for a recovery")
    assert_recovers(cluster)
    assert [len(kept_copies(node.data_dir)) for node in cluster.nodes] == [1, 1, 1]


@pytest.mark.long
def test_second_command_fences_the_first_and_deleting_the_marker_cancels(cluster: Cluster) -> None:
    restore_snapshots(cluster)
    with by_steps(cluster) as (first, _), by_steps(cluster) as (second, _):
        first.prepare(first.plan(), print)
        second.prepare(second.plan(), print)
        with pytest.raises(Unavailable, match="started a second time"):
            first.commit(["n1"])
    assert cluster.terminate("n1") == 0
    for node in cluster.nodes:
        Marker.RECOVERY.remove(node.data_dir)
    cluster.start()
    wait_advised(cluster, cluster.node("n3"))
    assert is_untouched(cluster)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_node_that_cannot_write_the_new_data_releases_all(cluster: Cluster) -> None:
    restore_snapshots(cluster)
    node, limits = cluster.node("n2"), resource.getrlimit(resource.RLIMIT_FSIZE)

    def limit_writes(progress: str) -> None:
        if progress.startswith("restoring"):
            resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (50_000, limits[1]))

    with by_steps(cluster) as (recovery, _), pytest.raises(Unavailable, match="node n2"):
        recovery.prepare(recovery.plan(), limit_writes)
    eventually(lambda: is_untouched(cluster), READY_S, f"{WORK} to be deleted")
    resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, limits)
    assert_recovers(cluster)


@pytest.mark.long
def test_secured_nodes_that_all_wait_require_the_secret(tmp_path: Path) -> None:
    trust = Authority(tmp_path / "ca").issue("nodes", "127.0.0.1")
    with Cluster(tmp_path, settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        cluster.stop()
        for node in cluster.nodes:
            Marker.OUTDATED.write(node.data_dir, "an old copy")
        cluster.start()
        for node in cluster.nodes:
            wait_advised(cluster, node)
        refused = recover(cluster, RAFTMQ_CLUSTER_SECRET="the-secret-of-another-cluster")
        assert refused.returncode == 2 and "secrets do not match" in refused.stderr
        with by_steps(cluster) as (_, links):  # without TLS and without a secret
            assert all("TLS" in links.fault(node.id) for node in cluster.nodes)
        assert is_untouched(cluster)
        done = recover(cluster)
        assert done.returncode == 0, done.stderr
        cluster.wait_settled()
        del cluster.settings["RAFTMQ_ADMIN_PASSWORD"]
        assert cluster.node("n2").http("/status")[0] == 401


def mark_all(cluster: Cluster, marker: Marker) -> None:
    cluster.wait_settled()
    cluster.stop()
    for node in cluster.nodes:
        marker.write(node.data_dir, "")


@pytest.mark.long
def test_command_on_a_clone_leaves_the_original_alone(cluster: Cluster) -> None:
    """Without --cluster-nodes, the settings have the addresses that are stored on the disk."""
    mark_all(cluster, Marker.OUTDATED)
    clone = shutil.copytree(cluster.node("n1").data_dir, cluster.directory / "clone")
    Marker.RECOVERY.write(clone, "left by an interrupted recovery of the clones")
    (clone / WORK).mkdir()
    cluster.start()
    words = ("node", "--peer-port", str(cluster.node("n1").peer_port), "recover", "--in-place")
    more = ("--data-dir", clone, "--accept-loss", "test")
    assert_refused(raftmq(*words, *more, cwd=cluster.directory, timeout_s=60), "does not use")
    assert is_untouched(cluster) and "stopped for a recovery" not in cluster.node("n1").log()


@pytest.mark.long
def test_clone_that_lists_original_nodes_cannot_replace_them(cluster: Cluster, tmp_path) -> None:
    mark_all(cluster, Marker.OUTDATED)
    cluster.start()
    (tmp_path / "staging").mkdir()
    with Cluster(tmp_path / "staging", nodes=1, shards=cluster.shards) as staging:
        staging.wait_ready()
        staging.stop()
        (clone,) = staging.nodes
        shutil.rmtree(clone.data_dir)
        shutil.copytree(cluster.node("n1").data_dir, clone.data_dir)
        staging.founders = [clone, *cluster.nodes[1:]]
        staging.restart(clone)
        assert_refused(recover(staging), "node n2 expects n1", "another copy")
    assert is_untouched(cluster)


@pytest.mark.long
def test_node_whose_data_is_hidden_must_be_restarted_first(cluster: Cluster) -> None:
    restore_snapshots(cluster)
    node = cluster.node("n3")
    shutil.copytree(node.data_dir.rename(node.directory / "hidden"), node.data_dir)
    assert_refused(recover(cluster), "node n3", "restart it")
    assert is_untouched(cluster)
    cluster.terminate(node)
    cluster.restart(node)
    assert_recovers(cluster)


def test_held_node_explains_an_unusable_port(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        mark_all(cluster, Marker.RECOVERY)
        (node,) = cluster.nodes
        with socket.create_server(("127.0.0.1", node.peer_port)):
            done = raftmq(*cluster.arguments(node)[3:], cwd=tmp_path)
    assert done.returncode == 1 and "Traceback" not in done.stderr
    assert "cannot listen" in done.stderr
