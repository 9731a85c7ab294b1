"""Tests for the overview's last hour during a rolling upgrade."""

import pytest

from tests.end_to_end.http_calls import done
from tests.end_to_end.queries import read
from tests.support.cluster import eventually
from tests.upgrade.earlier import V0_2, MixedVersionCluster
from tests.upgrade.rolling import cluster, replace

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
__all__ = ["cluster"]


@pytest.mark.parametrize("release", [V0_2])
def test_last_hour_of_both_versions_covers_all_leaders(cluster: MixedVersionCluster) -> None:
    replace(cluster, "n1", kill=False)
    for number in range(9):  # enough for every node to lead some
        done(cluster.nodes[0], "PUT", f"/queues/%2F/q{number}", {})
        done(cluster.nodes[0], "POST", f"/queues/%2F/q{number}/publish", {"body": "a"})

    def is_complete() -> bool:
        leaders = {each.leader for each in cluster.status("n1").shards if each.shard}
        newest = [read(node, "/overview")["hour"]["ready"][-1:] for node in cluster.nodes]
        return leaders > {"n1"} and newest == [[9]] * 3

    eventually(is_complete, 120, "a complete interval on every node")
