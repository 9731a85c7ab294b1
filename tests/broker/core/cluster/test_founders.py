"""Tests for cluster bootstrap when the initial nodes' settings agree or differ."""

from dataclasses import replace

import msgspec
import pytest

from broker.config import Config, Peer
from broker.core.cluster.founders import FounderAgreement, NextStep
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    JoinAnswer,
    JoinAsk,
    founding_identity,
)
from broker.errors import ConfigError

PEERS = tuple(Peer(name, name, 7651) for name in ("n1", "n2", "n3"))
CONFIG = Config(cluster_nodes=PEERS)
OWN = founding_identity(CONFIG)
OTHERS = {
    "--shards is 8 on n1 but 16 on": founding_identity(replace(CONFIG, shards=16)),
    "--replication-factor is 3 on n1 but 5 on": founding_identity(
        replace(CONFIG, replication_factor=5)
    ),
    "--cluster-name is raftmq on n1 but shop on": founding_identity(
        replace(CONFIG, cluster_name="shop")
    ),
    "--cluster-nodes is n1,n2,n3 on n1 but n1,n2 on": founding_identity(
        replace(CONFIG, cluster_nodes=PEERS[:2])
    ),
}


def first(**said: ClusterIdentity | None) -> FounderAgreement:
    """Return the bootstrap state of n1 after the given peers have reported their charters."""
    nodes = FounderAgreement("n1", OWN)
    for node, founds in said.items():
        nodes.record_response(node, JoinAnswer(founds=founds))
    return nodes


def test_nodes_with_matching_settings_bootstrap_immediately() -> None:
    assert first(n2=OWN).next_step(is_late=False) is NextStep.WAIT
    assert first(n2=OWN, n3=OWN).next_step(is_late=False) is NextStep.BEGIN
    assert first(n2=OWN, n3=None).next_step(is_late=False) is NextStep.BEGIN, (
        "n3 runs an earlier version"
    )
    asked = first(n2=OWN)
    asked.record_request(JoinAsk("n3", OWN))
    assert asked.next_step(is_late=False) is NextStep.BEGIN


def test_bootstrap_stops_waiting_for_absent_nodes() -> None:
    assert first().next_step(is_late=True) is NextStep.BEGIN


@pytest.mark.parametrize("difference", OTHERS)
def test_node_with_mismatched_settings_stops_and_majority_bootstraps(difference: str) -> None:
    other = OTHERS[difference]
    odd = first(n2=other, n3=other)
    with pytest.raises(
        ConfigError, match=f"{difference} n2 and n3: .* has not stored any data yet"
    ):
        odd.next_step(is_late=False)
    majority = first(n2=OWN, n3=other)
    assert majority.next_step(is_late=False) is NextStep.BEGIN
    assert majority.differences().startswith(f"{difference} n3")


@pytest.mark.parametrize("difference", OTHERS)
def test_bootstrap_waits_without_agreeing_majority(difference: str) -> None:
    assert first(n2=OTHERS[difference]).next_step(is_late=True) is NextStep.WAIT


def test_mismatched_limits_are_reported_but_do_not_block_bootstrap() -> None:
    nodes = FounderAgreement("n1", OWN, {"queues_max": 5, "sessions_max": 9})
    nodes.record_response("n2", JoinAnswer(founds=OWN, limits={"queues_max": 7, "sessions_max": 9}))
    nodes.record_request(JoinAsk("n3", OWN))
    assert nodes.next_step(is_late=False) is NextStep.BEGIN
    assert nodes.differences().startswith("--queues-max is 5 on n1 but 7 on n2: the cluster")


def test_existing_cluster_is_joined_instead_of_bootstrapped() -> None:
    of_one = founding_identity(replace(CONFIG, cluster_nodes=PEERS[:1]))
    nodes = FounderAgreement("n2", OWN)
    nodes.record_response("n1", JoinAnswer("not in the list", founds=of_one, exists=True))
    assert nodes.next_step(is_late=False) is NextStep.JOIN
    nodes.record_response("n1", JoinAnswer(charter=OWN))  # n1 bootstrapped with n2 in its list
    assert nodes.next_step(is_late=False) is NextStep.BEGIN


def test_cluster_with_different_shard_count_is_not_joined() -> None:
    nodes = FounderAgreement("n3", OWN)
    other = founding_identity(replace(CONFIG, shards=16))
    nodes.record_response("n1", JoinAnswer(founds=other, exists=True))
    with pytest.raises(
        ConfigError, match=r"created with 16.*: set --shards 16\. Node n1 already belongs to this"
    ):
        nodes.next_step(is_late=False)


def test_request_from_node_with_data_does_not_count_toward_bootstrap() -> None:
    of_one = founding_identity(replace(CONFIG, cluster_nodes=PEERS[:1]))
    nodes = FounderAgreement("n3", OWN)
    nodes.record_response("n2", JoinAnswer(founds=OWN))
    nodes.record_request(JoinAsk("n1", of_one, exists=True))
    assert nodes.next_step(is_late=False) is NextStep.WAIT, "waits for n1's response"
    assert nodes.next_step(is_late=True) is NextStep.JOIN, "this node cannot reach n1"
    nodes.record_response("n1", JoinAnswer(founds=of_one, exists=True))
    assert nodes.next_step(is_late=False) is NextStep.JOIN


def test_foreign_node_using_peer_name_does_not_affect_bootstrap() -> None:
    nodes = FounderAgreement("n3", OWN)
    for name in ("raftmq", "staging"):
        theirs = founding_identity(replace(CONFIG, cluster_name=name, cluster_nodes=PEERS[:1]))
        nodes.record_request(JoinAsk("n1", theirs, exists=True))
        nodes.record_response("n1", JoinAnswer(founds=OWN))
        nodes.record_response("n2", JoinAnswer(founds=OWN))
        assert nodes.next_step(is_late=True) is NextStep.BEGIN


def test_late_founder_with_the_current_factor_starts_with_the_founding_one() -> None:
    nodes = FounderAgreement("n3", founding_identity(replace(CONFIG, replication_factor=2)))
    theirs = msgspec.structs.replace(OWN, later_factors=(2,))
    nodes.record_response("n1", JoinAnswer(founds=theirs, exists=True))
    assert nodes.next_step(is_late=False) is NextStep.BEGIN
    assert nodes.founding_factor() == 3
