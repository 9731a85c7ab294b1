"""Tests that the advice for a failed connection depends on how far the attempt got."""

import socket
from socketserver import BaseRequestHandler, TCPServer
from threading import Thread

import pytest
import zmq

from broker.cli.connection import _advice
from broker.client import Client
from broker.errors import ConnectFailed

pytestmark = pytest.mark.slow


def advice_at(port: int, scheme: str = "raftmq") -> str:
    with pytest.raises(ConnectFailed) as caught:
        Client(f"{scheme}://127.0.0.1:{port}//", connect_timeout=1).open()
    return _advice(caught.value)


@pytest.mark.parametrize("scheme", ["raftmq", "raftmqs"])
def test_closed_port_suggests_another_address(scheme: str) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert "check that a node is running" in advice_at(closed.getsockname()[1], scheme)


@pytest.mark.parametrize(
    ("scheme", "advice"),
    [
        ("raftmq", "; run `raftmq doctor` to find the cause"),  # opens no session
        ("raftmqs", ""),  # a failed handshake has advice of its own
    ],
)
def test_reachable_port_is_not_reported_as_down(scheme: str, advice: str) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        assert advice_at(server.bind_to_random_port("tcp://127.0.0.1"), scheme) == advice


def test_port_that_closes_connections_is_not_reported_as_down() -> None:
    with TCPServer(("127.0.0.1", 0), BaseRequestHandler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            assert advice_at(server.server_address[1]) == ""
        finally:
            server.shutdown()
