"""Tests for the requests that a node sends to peers, by host name, before it starts."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest
import zmq

from broker.cli.node.repair_link import RepairLink
from broker.config import Config, Peer
from broker.core.cluster.members.data_state import Contents
from broker.core.cluster.members.identity import (
    JoinAnswer,
    decode_join_request,
    encode_join,
    founding_identity,
)
from broker.core.cluster.peers import FrameHeader
from broker.server.joining import connect_to_peer, join, proofs_of
from broker.wire.peers import Cause, EntryPart, decode_peer_frame, encode_peer_frame
from tests.broker.server.sockets import peer
from tests.support.certificates import Authority
from tests.support.ports import free_port


def test_new_node_joins_through_host_name() -> None:
    nodes = (Peer("n1", "127.0.0.1", 7651), Peer("n4", "127.0.0.1", 7661))
    charter = founding_identity(Config(cluster_nodes=nodes, shards=5))

    def answer(router: zmq.Socket[bytes], who: bytes, frame: bytes) -> None:
        assert decode_join_request(frame).node == "n4"
        router.send_multipart([who, encode_join(JoinAnswer(charter=charter))])

    with peer(answer) as port:
        config = Config(node_id="n4", join=f"localhost:{port}", peer_port=7661)
        told = asyncio.run(join(config, (), Contents(), Cause.EMPTY))
    assert told[0].cluster_nodes == nodes and told[0].shards == 5


def test_repair_fetches_entries_through_host_name() -> None:
    own, cluster = free_port(), b"12345678"
    part = EntryPart(1, 1, [], [])

    def answer(_: zmq.Socket[bytes], who: bytes, frame: bytes) -> None:
        assert decode_peer_frame(frame).sender == "n2"
        head = FrameHeader(cluster, "n1", 1, "", b"", "localhost:1")
        with zmq.Context() as context, context.socket(zmq.DEALER) as back:
            back.linger = 5000  # a repeated request may be answered after the port has closed
            back.connect(f"tcp://127.0.0.1:{own}")
            back.send(encode_peer_frame(head.frame(1, 0, [part])))

    with peer(answer) as port:
        nodes = (Peer("n1", "localhost", port), Peer("n2", "localhost", own))
        config = Config(node_id="n2", cluster_nodes=nodes, peer_port=own)
        with RepairLink(config, cluster=cluster, disk=b"d") as link:
            assert link.fetch("n1", 1, 1, entries=[1], bodies=[]) == part


@pytest.mark.slow
@pytest.mark.parametrize("secret", ["a-secret-of-the-nodes", "another-cluster-secret", ""])
def test_repair_accepts_copies_only_with_the_cluster_secret(tmp_path, monkeypatch, secret):
    monkeypatch.setattr("broker.cli.node.repair_link.TIMEOUT_S", 0.5)
    # The secret is required unless the peer port is local, and tests listen only locally.
    monkeypatch.setattr("broker.server.joining.is_local", lambda host: False)
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    other, own = Peer("n1", "127.0.0.1", free_port()), Peer("n2", "127.0.0.1", free_port())
    config = Config(
        node_id="n2",
        cluster_nodes=(other, own),
        peer_host="127.0.0.1",
        peer_port=own.peer_port,
        tls_cert=trust.cert,
        tls_key=trust.key,
        tls_ca=trust.ca,
        cluster_secret="a-secret-of-the-nodes",
    )
    part, head = EntryPart(1, 1, [], []), FrameHeader(b"12345678", "n1", 1, "", b"", "localhost:1")
    proofs = proofs_of(replace(config, cluster_secret=secret))
    with (
        RepairLink(config, cluster=b"12345678", disk=b"d") as link,
        closing(connect_to_peer(own, link._watch, config, proofs)) as sender,
    ):
        sender.send(encode_peer_frame(head.frame(1, 0, [part])))
        copy = link.fetch("n1", 1, 1, entries=[1], bodies=[])
    assert copy == (part if secret == config.cluster_secret else None)
