"""Tests that only established clients and cluster members may send large frames."""

import asyncio

import pytest
import zmq

from broker.config import Config, Peer
from broker.server.net.transport import Transport
from broker.wire.peers import PeerFrame, RaftRecord, encode_peer_frame
from tests.broker.server.sockets import name_of, names, run, until
from tests.support.ports import free_port

CLUSTER = b"cluster8"


def peer_frame(cluster: bytes, size: int) -> bytes:
    record = RaftRecord(0, 1, bytes(size))
    return encode_peer_frame(PeerFrame(cluster, "n" * 64, 1 << 60, 1, 1, "", [record]))


@pytest.mark.parametrize(
    ("to_peers", "identity", "frame", "taken"),
    [
        (True, b"node", peer_frame(CLUSTER, 1 << 20), True),
        (True, b"node", peer_frame(b"another8", 1 << 20), False),
        (True, b"node", peer_frame(b"another8", 1 << 10), True),  # dropped and counted by name
        (False, b"served", bytes(1 << 20), True),
        (False, b"stranger", bytes(1 << 20), False),
        (False, b"stranger", bytes(1 << 13), True),
    ],
)
def test_large_frames_are_accepted_only_from_known_senders(
    to_peers: bool, identity: bytes, frame: bytes, taken: bool
) -> None:
    async def main() -> None:
        ports = [free_port() for _ in range(3)]
        config = Config(
            cluster_nodes=(Peer("n1", "127.0.0.1", ports[1]),),
            port=ports[0],
            peer_port=ports[1],
            http_port=ports[2],
        )
        transport = Transport(config)
        transport.serve(
            asyncio.get_running_loop(),
            on_frames=lambda: None,
            on_reset=lambda node: None,
            serves=lambda identity: name_of(transport.clients, identity) == b"served",
            cluster=CLUSTER,
        )
        port = transport.peers if to_peers else transport.clients
        context = zmq.Context()
        dealer = context.socket(zmq.DEALER)
        dealer.setsockopt(zmq.IDENTITY, identity)
        dealer.setsockopt(zmq.RECONNECT_IVL, -1)
        dealer.connect(f"tcp://127.0.0.1:{ports[to_peers]}")
        await until(lambda: names(port))
        dealer.send(frame)
        await until(lambda: port or not port._connections)
        assert [message for _, message in port.take()] == ([frame] if taken else [])
        transport.close()
        context.destroy(linger=0)
        await asyncio.sleep(0)

    run(main)
