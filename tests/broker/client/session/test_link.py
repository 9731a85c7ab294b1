"""Tests for the errors that a client reports when it cannot connect to a node."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client
from broker.client.session import io_thread
from broker.client.session.thread_gate import GateTicket
from broker.errors import ConnectFailed, DeadlineExceeded, NotAllowed
from broker.protocol import AnyAnswer, Denied
from broker.wire.features import OLDEST_PEER
from broker.wire.zmtp import encode_handshake
from tests.broker.client.loopback import Loopback
from tests.broker.client.session.support import give_up_after
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import Cluster, eventually

WAIT_S = 20.0


def test_wrong_port_is_not_reported_as_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An HTTP port, for example, answers the handshake with an error and disconnects."""
    give_up_after(monkeypatch, "_drop_link", 500)
    with socket.create_server(("127.0.0.1", 0)) as server:

        def refuse() -> None:
            with suppress(OSError):  # the server is closed
                while True:
                    with server.accept()[0] as peer:
                        peer.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

        thread = threading.Thread(target=refuse)
        thread.start()
        port = server.getsockname()[1]
        with pytest.raises(ConnectFailed, match="check that this is a node's client port"):
            Client(f"raftmq://127.0.0.1:{port}//", connect_timeout=WAIT_S).open()
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("url", ["raftmq://127.0.0.1:{}//", "raftmqs://127.0.0.1:{}//"])
@pytest.mark.parametrize(
    "first", [b"", encode_handshake(b"ROUTER")], ids=["immediately", "after its greeting"]
)
def test_closed_connection_error_suggests_busy_node_or_missing_tls(
    url: str, first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    give_up_after(monkeypatch, "_drop_link", 500)
    with socket.create_server(("127.0.0.1", 0)) as server:

        def refuse() -> None:
            with suppress(OSError):  # the server is closed
                while True:
                    with server.accept()[0] as peer:
                        peer.recv(1000)
                        peer.sendall(first)

        thread = threading.Thread(target=refuse)
        thread.start()
        said = "may be busy.*check that" if first == b"" or "mqs" not in url else "does not use TLS"
        with pytest.raises(ConnectFailed, match=said):
            Client(url.format(server.getsockname()[1]), connect_timeout=WAIT_S).open()
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


class DenyingNode(Loopback):
    """A node that denies the first connection with a reason and ignores all later ones."""

    def _operate(self, op: Any, identity: bytes, answers: list[AnyAnswer]) -> None:
        answers.append(Denied(503, "try again in 8 s"))
        self.mute = True


def test_timed_out_last_attempt_does_not_mask_earlier_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    give_up_after(monkeypatch, "_drop_link", 700)
    with DenyingNode() as node:
        with pytest.raises(ConnectFailed, match=r"rejected the session: try again in 8 s$"):
            Client(node.url, connect_timeout=WAIT_S).open()
        assert node.mute


def test_deadline_error_names_unreachable_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_thread, "CONNECT_MS", 60_000)  # a timeout would change the message
    with Loopback() as node:
        client = Client(node.url, reconnect=5.0)
        client.open(5.0)
    eventually(lambda: not client.is_linked, WAIT_S, "the client to notice the loss")
    gone = (  # the error contains the rounded time that remained when the call started waiting
        r"no response within 0(\.\d{1,3})? s; the operation may or may not have been applied "
        r"\(127\.0\.0\.1:\d+ is "
    )
    with pytest.raises(DeadlineExceeded, match=gone):
        client.publish(b"", "", "q", timeout=0.3000001)
    client.close(0.0)


@pytest.mark.slow
def test_connect_error_blames_busy_machine_if_io_thread_is_starved(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    goes_on = threading.Event()
    monkeypatch.setattr(GateTicket, "begin_turn", lambda place: goes_on.wait(20))
    try:
        with Loopback() as node, pytest.raises(ConnectFailed, match="its machine is too busy"):
            Client(node.url, connect_timeout=0.01).open()
    finally:
        goes_on.set()


def test_plaintext_link_skips_stalled_node() -> None:
    """The kernel still accepts connections for a stalled node."""
    with socket.create_server(("127.0.0.1", 0)) as still, Loopback() as node:
        url = node.url.replace("//", f"//127.0.0.1:{still.getsockname()[1]},", 1)
        client = Client(url)
        client.leaves_at_once = True
        with client:
            assert client.is_open


@pytest.mark.slow
def test_stalled_tls_node_leaves_time_for_next_node(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "ca").issue("here", "127.0.0.1").ca
    with (
        socket.create_server(("127.0.0.1", 0)) as first,
        socket.create_server(("127.0.0.1", 0)) as second,
    ):
        nodes = ",".join(f"127.0.0.1:{each.getsockname()[1]}" for each in (first, second))
        with pytest.raises(ConnectFailed, match="did not complete the handshake"):
            Client(f"raftmqs://{nodes}//?ca={ca}", connect_timeout=3).open()
        second.setblocking(False)
        second.accept()[0].close()  # raises if the client never connected


@pytest.mark.slow
def test_busy_tls_node_can_answer_while_next_is_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a reconnect storm all nodes are busy, and the first has had the most time to answer."""
    monkeypatch.setattr("broker.client.session.tls_link.HANDSHAKE_S", 60.0)
    trust = Authority(tmp_path / "ca").issue("here", "127.0.0.1")
    with (
        Cluster(tmp_path, nodes=1, shards=2, settings=settings_of(trust)) as cluster,
        socket.create_server(("127.0.0.1", 0)) as second,
        ThreadPoolExecutor(1) as pool,
    ):
        (first,) = cluster.nodes
        with Client(f"raftmqs://{first.address}//?ca={trust.ca}", connect_timeout=60):
            pass
        cluster.pause(first)
        url = f"raftmqs://{first.address},127.0.0.1:{second.getsockname()[1]}//?ca={trust.ca}"
        client = Client(url, connect_timeout=8)
        opened = pool.submit(client.open)
        second.settimeout(20)
        with second.accept()[0]:
            cluster.resume(first)
            opened.result()
        client.close()


@pytest.mark.parametrize(
    "levels",
    [{}, {"feature": OLDEST_PEER - 1}, {"feature": OLDEST_PEER, "enabled": OLDEST_PEER - 1}],
    ids=["first release", "older node", "older peers"],
)
def test_cluster_that_is_too_old_is_refused_until_it_is_upgraded(levels: dict[str, int]) -> None:
    with Loopback() as node:
        node.levels, client = levels, Client(node.url)
        with pytest.raises(NotAllowed, match=f"upgrade all nodes to {OLDEST_PEER.version}"):
            client.publish(b"", routing_key="work")
        eventually(lambda: node.goodbyes == 1, WAIT_S, "the session to be closed")
        assert (node.sessions, node.published) == (1, [])
        node.levels = {"feature": OLDEST_PEER, "enabled": OLDEST_PEER}
        with client:
            client.publish(b"", routing_key="work")
