"""Tests a reconnect storm of 500 authenticated TLS clients after their node is killed."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster, python_environment

CLIENTS = 500


def terms(cluster: Cluster) -> dict[int, tuple[int, str]]:
    """Return the term and leader of each shard."""
    shards = cluster.status("n2").shards
    return {seen.shard: (seen.term, seen.leader) for seen in shards}


@pytest.mark.long
@pytest.mark.timeout(300)
def test_reconnect_storm_causes_no_extra_election(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    with Cluster(tmp_path / "cluster", shards=6, settings=secured_by(trust)) as cluster:
        cluster.wait_ready()
        nodes = ",".join(node.address for node in cluster.nodes)  # all clients start on n1
        url = f"raftmqs://admin:{PASSWORD}@{nodes}//?ca={trust.ca}"
        with subprocess.Popen(
            [sys.executable, "-m", "tests.end_to_end.failover.returning", url, str(CLIENTS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=python_environment(),
        ) as storm:
            assert storm.stdin is not None and storm.stdout is not None
            came_s = float(storm.stdout.readline())
            before = terms(cluster)
            cluster.kill("n1")
            storm.stdin.write("n1\n")
            storm.stdin.flush()
            back_s = float(storm.stdout.readline())
            after = terms(cluster)
        with capsys.disabled():
            print(f"\n{CLIENTS} clients came in {came_s:.1f} s, and back in {back_s:.1f} s")
        for shard, (term, leader) in before.items():
            # Only the shards that n1 led needed an election, and only one each.
            assert after[shard][0] == term + (leader == "n1"), (before, after)
