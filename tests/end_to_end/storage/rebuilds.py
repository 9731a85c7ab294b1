"""Disk faults that make a real node rebuild itself, and the wait for its recovery."""

import json
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.end_to_end.celery_load import Load
from tests.end_to_end.storage.disks import damage_the_state
from tests.support import commands
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.lost_disk import empty, is_redundant, wipe

Fault = Callable[[Cluster, ClusterNode], None]


def take_snapshot(cluster: Cluster, node: ClusterNode) -> Path:
    """Copy a running node's data directory as it is at one instant."""
    cluster.pause(node)
    snapshot = shutil.copytree(node.data_dir, node.directory / "snapshot")
    cluster.resume(node)
    return snapshot


def start_from(cluster: Cluster, node: ClusterNode, snapshot: Path) -> None:
    cluster.kill(node)
    empty(node)
    shutil.copytree(snapshot, node.data_dir, dirs_exist_ok=True)
    shutil.rmtree(snapshot)
    cluster.restart(node)


def corrupt(cluster: Cluster, node: ClusterNode) -> None:
    assert cluster.terminate(node) == 0
    damage_the_state(node, 0)
    cluster.restart(node)


def rewind(cluster: Cluster, node: ClusterNode) -> None:
    """Restart a node of a busy cluster from a snapshot."""
    snapshot = take_snapshot(cluster, node)

    def applied() -> int:
        return sum(shard.applied for shard in cluster.status(node).shards)

    later = applied() + 50
    eventually(lambda: applied() > later, READY_S, "the snapshot to become outdated")
    start_from(cluster, node, snapshot)


FAULTS: tuple[Fault, ...] = (wipe, corrupt, rewind)


def fail_in_turn(cluster: Cluster, faults: Iterable[Fault], load: Load) -> None:
    """Apply one fault to each node, so that none of the original disks remains."""
    for node, fault in zip(cluster.nodes, faults, strict=True):
        fault(cluster, node)
        wait_rebuilt(cluster, node)
        load.wait_more()


def request_rebuild(node: ClusterNode) -> None:
    words = ("node", "rebuild", "--yes", "--data-dir", node.data_dir)
    done = commands.raftmq(*words, cwd=node.directory, timeout_s=READY_S)
    assert done.returncode == 0, done.stderr


def wait_rebuilt(
    cluster: Cluster, node: ClusterNode, incarnation: int = 1, timeout_s: float = READY_S
) -> None:
    """Wait until all nodes report three copies of each shard, with `node` in this incarnation."""
    eventually(
        lambda: is_redundant(cluster, node, incarnation), timeout_s, f"{node.id} to be rebuilt"
    )
    eventually(lambda: not (node.data_dir / "replaced").exists(), READY_S, "old data to be deleted")
    assert not [each.id for each in cluster.nodes if "Traceback" in each.log()]


def wait_logged(node: ClusterNode, text: str) -> None:
    eventually(lambda: text in node.log(), READY_S, f"{node.id} to log {text!r}")


def assert_audited(node: ClusterNode, cause: str, incarnation: int = 1) -> None:
    """Check that the audit log has the start and the end of a rebuild."""
    what = {"cause": cause, "incarnation": incarnation}

    def actions() -> list[str]:
        records = json.loads(node.http("/audit", 20.0)[1])
        return sorted(r["did"] for r in records if (r["node"], r["what"]) == (node.id, what))

    eventually(lambda: "finish rebuild" in actions(), 10.0, f"an audit record with {what}")
    assert actions() == ["finish rebuild", "start rebuild"]
