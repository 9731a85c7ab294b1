"""Tests for a node that lists no peers, and learns of its cluster from a peer that contacts it."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from broker.config import Config, Peer
from broker.core.cluster.peers import FrameHeader
from broker.server.bootstrap import with_callers
from broker.server.joining import connect_to_peer, proofs_of
from broker.server.net.socket_watcher import SocketWatcher
from broker.wire.peers import encode_peer_frame
from tests.support.certificates import Authority
from tests.support.ports import free_port

SECRET = "a-secret-of-the-nodes"


@pytest.mark.slow
@pytest.mark.parametrize(("secret", "is_followed"), [(SECRET, True), ("", False)])
def test_caller_needs_the_cluster_secret(tmp_path, secret, is_followed):
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1", "localhost")
    own, endpoint = Peer("n1", "localhost", free_port()), f"127.0.0.1:{free_port()}"
    config = Config(
        cluster_nodes=(own,),
        peer_port=own.peer_port,
        tls_cert=trust.cert,
        tls_key=trust.key,
        tls_ca=trust.ca,
        cluster_secret=SECRET,
    )
    head = FrameHeader(b"cluster", "n2", 1, "", b"disk of n2", endpoint)
    frame = encode_peer_frame(head.frame(1, 1, [], b"disk of n1", "n1"))

    async def call() -> Config:
        listening = asyncio.create_task(with_callers(config))
        proofs = proofs_of(replace(config, cluster_secret=secret))
        with (
            closing(SocketWatcher(asyncio.get_running_loop())) as watch,
            closing(connect_to_peer(replace(own, host="127.0.0.1"), watch, config, proofs)) as link,
        ):
            while not listening.done():
                link.send(frame)
                await asyncio.wait([listening], timeout=0.1)
        return listening.result()

    assert asyncio.run(call()).join == (endpoint if is_followed else "")
