"""Tests for detecting another cluster at an address in a node's peer list."""

import asyncio
from dataclasses import replace

import pytest
import zmq

from broker.config import Config, Peer
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    JoinAnswer,
    decode_join_request,
    encode_join,
    founding_identity,
)
from broker.server.other_cluster import OtherCluster, find_other_cluster
from tests.broker.server.sockets import peer

pytestmark = pytest.mark.slow

N1 = Peer("n1", "127.0.0.1", 7651)
CONFIG = Config(cluster_nodes=(N1,), cluster_name="shop")


def found(*nodes: Peer, name: str = "shop") -> OtherCluster | None:
    """Return what n1 detects if a cluster of these nodes responds at n4's address."""
    listed = tuple((node.id, node.host, node.peer_port) for node in nodes)
    theirs = ClusterIdentity(b"theirs", name, CONFIG.shards, CONFIG.replication_factor, listed)
    return answered(JoinAnswer(founds=theirs, exists=True))


def answered(*answers: JoinAnswer) -> OtherCluster | None:
    """Return what n1 detects if n4 sends these responses and then repeats the last one."""
    left = list(answers)
    own = founding_identity(CONFIG)

    def answer(router: zmq.Socket[bytes], who: bytes, frame: bytes) -> None:
        ask = decode_join_request(frame)
        assert (ask.node, ask.founds, ask.exists) == ("n1", own, True)
        router.send_multipart([who, encode_join(left.pop(0) if left[1:] else left[0])])

    with peer(answer) as port:
        config = replace(CONFIG, cluster_nodes=(N1, Peer("n4", "127.0.0.1", port)))
        return asyncio.run(find_other_cluster(config, own, exists=True))


def test_report_of_other_cluster_says_whether_it_includes_this_node() -> None:
    elsewhere, n2 = Peer("n1", "127.0.0.9", 7651), Peer("n2", "127.0.0.9", 7652)
    assert found(elsewhere, n2, name="staging") is None
    assert found(N1, n2, name="staging") is None
    assert found(n2) is None
    other = found(elsewhere, n2)
    assert other is not None and not other.has_this_node
    assert "of n4 in --cluster-nodes belongs to another cluster" in other.text
    assert "its own n1 at 127.0.0.9:7651" in other.text
    rival = found(N1, n2)
    assert rival is not None and rival.has_this_node
    assert "n4 created a second cluster that lists n1" in rival.text


def test_peer_about_to_create_cluster_is_queried_again() -> None:
    theirs = founding_identity(replace(CONFIG, cluster_nodes=(N1, Peer("n4", "127.0.0.1", 7654))))
    other = answered(JoinAnswer(founds=theirs), JoinAnswer(founds=theirs, exists=True))
    assert other is not None and other.has_this_node
