"""Tests that more nodes make a real cluster tolerate more failures, under Celery load."""

import json
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.cluster.members import done, members, state_of, wait_ended, wait_settled
from tests.end_to_end.cluster.replicas import set_replicas, survive, voters_of, wait_replicas
from tests.end_to_end.http_calls import call
from tests.end_to_end.storage.disks import fill_disk, small
from tests.end_to_end.storage.rebuilds import corrupt, wait_logged, wait_rebuilt
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import READY_S, Cluster, eventually
from tests.support.commands import raftmq
from tests.support.lost_disk import wipe

pytestmark = pytest.mark.slow

FACTOR = "RAFTMQ_REPLICATION_FACTOR"
SOON_ABSENT = {"RAFTMQ_ABSENT_MS": "3000"}


def five_nodes(directory: Path, kind: str, **settings: str) -> tuple[Cluster, str]:
    cluster = Cluster(directory, 5, settings=settings)
    if kind == "plain":
        return cluster, cluster.url
    trust = Authority(directory / "ca").issue("node", "127.0.0.1", "localhost")
    cluster.settings.update(secured_by(trust))
    url = cluster.url.replace("raftmq://", f"raftmqs://admin:{PASSWORD}@")
    return cluster, f"{url}?ca={trust.ca}"


def output(cluster: Cluster, url: str, *words: str) -> str:
    return raftmq(*words, "--url", url, cwd=cluster.directory, timeout_s=READY_S).stdout


def wait_audited(cluster: Cluster, *actions: str) -> None:
    def recorded() -> set[str]:
        return {each["did"] for each in json.loads(cluster.running[0].http("/audit", 20.0)[1])}

    eventually(lambda: recorded() >= set(actions), 10.0, f"audit records of {actions}")


@pytest.mark.parametrize("kind", [pytest.param("plain", marks=pytest.mark.long), "tls"])
def test_five_replicas_survive_two_failures_and_return_to_three(tmp_path: Path, kind: str) -> None:
    cluster, url = five_nodes(tmp_path, kind)
    with cluster:
        before = wait_replicas(cluster, 3)
        assert "run `raftmq cluster replicas 5`" in output(cluster, url, "doctor")
        with celery_load(url, tmp_path) as load:
            set_replicas(cluster, url, 5)
            report = json.loads(output(cluster, url, "doctor", "--json"))
            assert "cluster replicas" not in str(report["suggestions"])
            for node in cluster.nodes:
                assert [each.shard for each in cluster.status(node).shards] == [0, 1, 2, 3]
            majority = voters_of(before, 1)[:2]
            survive(cluster, majority, load)
            for name, factor in zip(majority, "35", strict=True):
                cluster.settings[FACTOR] = factor
                cluster.restart(name)
            wait_replicas(cluster, 5)
            set_replicas(cluster, url, 3)
        after = wait_replicas(cluster, 3)
        assert [node.votes for node in after.nodes] == [node.votes for node in before.nodes]
        assert not [node.id for node in cluster.nodes if "--replication-factor" in node.log()]
        wait_audited(cluster, "set replicas")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "tls"])
def test_spares_take_over_from_an_absent_node_until_it_returns(tmp_path: Path, kind: str) -> None:
    cluster, url = five_nodes(tmp_path, kind, **SOON_ABSENT)
    with cluster:
        before = wait_replicas(cluster, 3)
        first, second, _ = voters_of(before, 1)
        with celery_load(url, tmp_path) as load:
            cluster.kill(first)
            wait_replicas(cluster, 3)
            assert f"taken over the replica of {first}" in output(
                cluster, url, "cluster", "members"
            )
            assert f"Replicas of {first} were recreated" in output(cluster, url, "status")
            survive(cluster, [second], load)
            cluster.start()
            after = wait_replicas(cluster, 3)
        assert after.stand_ins == []
        assert [node.votes for node in after.nodes] == [node.votes for node in before.nodes]
        wait_audited(cluster, "recreate replicas", "return replicas")


@pytest.mark.long
def test_spare_takes_over_only_once_it_has_space(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 4, shards=5, settings=SOON_ABSENT)
    with contextmanager(small)(cluster.node("n4").data_dir, 256 << 20) as disk, cluster:
        wait_replicas(cluster, 3)
        filler = fill_disk(disk, 20 << 20)
        cluster.kill("n3")

        def spares() -> set[str]:
            return {each.spare for each in members(cluster).stand_ins}

        assert eventually(spares, READY_S, "stand-ins") == {"n1", "n2"}
        filler.unlink()
        eventually(lambda: "n4" in spares(), READY_S, "n4 to take over")


@pytest.mark.long
def test_added_nodes_are_promoted_without_a_command(cluster: Cluster, tmp_path: Path) -> None:
    with celery_load(cluster.url, tmp_path):
        for node in map(cluster.join, ("n4", "n5")):
            done(cluster, "add", node.id, f"127.0.0.1:{node.peer_port}", "--promote")
        listed = output(cluster, cluster.url, "cluster", "members")
        assert "n4 will be promoted automatically" in listed
        cluster.start()
        eventually(
            lambda: state_of(cluster, "n4") == state_of(cluster, "n5") == "member",
            READY_S,
            "both promotions",
        )
        wait_replicas(cluster, 3)
        set_replicas(cluster, cluster.url, 5)
    file = tmp_path / "backup"
    output(cluster, cluster.url, "backup", str(file))
    restored = raftmq("restore", file, "--shards", 4, "--data-dir", tmp_path / "new", cwd=tmp_path)
    assert "The replication factor was 5 and is now 3" in restored.stdout


@pytest.mark.long
def test_wiped_node_starts_with_a_factor_that_was_set_later(cluster: Cluster) -> None:
    wait_replicas(cluster, 3)
    for count in (2, 3):
        set_replicas(cluster, cluster.url, count)
    cluster.settings[FACTOR] = "2"
    wipe(cluster, cluster.node("n3"))
    wait_rebuilt(cluster, cluster.node("n3"))


@pytest.mark.long
def test_ignored_factor_does_not_prevent_a_rebuild(cluster: Cluster) -> None:
    wait_replicas(cluster, 3)
    cluster.settings[FACTOR] = "5"
    corrupt(cluster, cluster.node("n3"))
    wait_rebuilt(cluster, cluster.node("n3"))


@pytest.mark.long
def test_founder_that_started_alone_with_another_factor_never_votes(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, settings={FACTOR: "1"})
    late = cluster.node("n3")
    cluster.restart(late)
    eventually(lambda: late.http("/health")[0] == 200, READY_S, "n3 to start alone")
    cluster.pause(late)
    del cluster.settings[FACTOR]
    with cluster:
        cluster.wait_ready()
        cluster.resume(late)
        assert wait_ended(late) == 2
        assert "--replication-factor is 1, but the cluster's is 3" in late.log()
        cluster.restart(late)
        wait_rebuilt(cluster, late)


def test_factor_that_the_cluster_never_had_is_reported(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, shards=2, settings={FACTOR: "5"}) as cluster:
        cluster.wait_ready()
        unset, wrong = cluster.nodes
        for node, factor in ((unset, ""), (wrong, "3")):
            cluster.kill(node)
            cluster.settings[FACTOR] = factor
            cluster.restart(node)
        cluster.wait_ready()
        wait_logged(wrong, "--replication-factor is 3, but the cluster's is 5")
        report = output(cluster, cluster.url_of(unset), "doctor")
        assert "Node n2 has --replication-factor 3, which has no effect" in report
        assert "Node n1 has --replication-factor" not in report


def test_only_member_rejects_invalid_factors(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, shards=2) as cluster:
        cluster.wait_ready()
        wait_settled(cluster)
        (node,) = cluster.nodes
        for body in ({}, {"replicas": 0}, {"replicas": 65}, {"replicas": "5"}):
            assert call(node, "POST", "/cluster/replicas", body)[0] == 400
        assert call(node, "POST", "/cluster/replicas", {"replicas": 5})[0] == 409
        assert call(node, "POST", "/cluster/remove", {"node": "n2", "promote": True})[0] == 400
        assert cluster.terminate(node) == 0
        cluster.settings[FACTOR] = "5"
        cluster.restart(node)
        assert wait_ended(node) == 2
        assert "--replication-factor is 5, but the cluster's is 3" in node.log()
