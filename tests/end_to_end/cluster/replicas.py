"""Changes the replication factor of a real cluster, and checks what it then tolerates."""

from collections import Counter

from broker.wire.status import ClusterStatus, decode_cluster
from tests.end_to_end.celery_load import Load
from tests.support.cluster import READY_S, Cluster, eventually
from tests.support.commands import raftmq


def set_replicas(cluster: Cluster, url: str, count: int) -> None:
    def is_accepted() -> bool:
        done = raftmq("cluster", "replicas", count, "--yes", "--url", url, cwd=cluster.directory)
        assert done.returncode == 0 or "is not known yet" in done.stderr, done.stderr
        return done.returncode == 0

    eventually(is_accepted, READY_S, "the sizes of a new cluster's shards")
    wait_replicas(cluster, count)


def wait_replicas(cluster: Cluster, count: int) -> ClusterStatus:
    """Wait until exactly `count` running nodes store each data shard, and return the members."""
    expected = {0: len(cluster.running)} | dict.fromkeys(range(1, cluster.shards), count)
    cluster.wait_ready()

    def settled() -> ClusterStatus | None:
        statuses = [cluster.status(node) for node in cluster.running]
        stored = Counter(shard.shard for status in statuses for shard in status.shards)
        tolerated = {status.failures_tolerated for status in statuses}
        seen = decode_cluster(cluster.running[0].http("/cluster/members", READY_S)[1])
        is_done = seen.settled and stored == expected and tolerated == {(count - 1) // 2}
        return seen if is_done else None

    return eventually(settled, READY_S, f"{count} replicas of each shard")


def voters_of(seen: ClusterStatus, shard: int) -> list[str]:
    return [node.node for node in seen.nodes if shard in node.votes]


def survive(cluster: Cluster, names: list[str], load: Load) -> None:
    """Kill nodes, and wait until every shard has a leader and tasks are running."""
    for name in names:
        cluster.kill(name)
    load.wait_more(30)
    for shard in range(cluster.shards):
        cluster.leader_of(shard)
    cluster.wait_ready()
