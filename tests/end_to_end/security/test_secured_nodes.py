"""Tests that secured nodes authenticate each other and withstand unauthenticated peers."""

import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from broker.client import Client
from broker.errors import AccessRefused
from broker.security.tls import Tls, TlsFiles, client_context
from broker.wire.zmtp import encode_frame, encode_handshake
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import NODES, Cluster, ClusterNode, eventually, python_environment
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out

PASSWORD = "password-of-admin"
FIRST, SECOND = "the-first-secret-of-nodes", "the-second-secret-of-nodes"
FILE = "cluster.secret"
WAIT_S = 30.0
READ_S = 1.5
"""Time for a node to reload its secret file, which it checks every second."""

HELD = 300
"""More connections than the peer port has slots for."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def trust(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    authority = Authority(tmp_path_factory.mktemp("tls") / "ca")
    return authority.issue("node", "127.0.0.1", "localhost")


def settings(trust: TlsFiles) -> dict[str, str]:
    return {
        **settings_of(trust),
        "RAFTMQ_CLUSTER_SECRET_FILE": FILE,  # relative to each node's directory
        "RAFTMQ_ADMIN_PASSWORD": PASSWORD,
    }


def write(node: ClusterNode, *secrets: str) -> None:
    node.directory.mkdir(parents=True, exist_ok=True)
    (node.directory / FILE).write_text("\n".join(secrets))


@pytest.fixture(scope="module")
def cluster(trust: TlsFiles, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), settings=settings(trust))
    for node in cluster.nodes:
        write(node, FIRST)
    with cluster:
        cluster.wait_settled()
        yield cluster


def url_of(cluster: Cluster, trust: TlsFiles, login: str = f"admin:{PASSWORD}@") -> str:
    nodes = ",".join(node.address for node in cluster.nodes)
    return f"raftmqs://{login}{nodes}//?ca={trust.ca}"


def refusals(node: ClusterNode) -> list[str]:
    return [line for line in node.log().splitlines() if "rejected a peer connection from" in line]


@pytest.mark.timing
def test_cluster_secret_is_rotated_under_load(cluster: Cluster, trust: TlsFiles) -> None:
    """A three-step rotation, one node at a time, causes no rejected connections."""
    ended, sent = threading.Event(), [0]

    def publish() -> None:
        with Client(url_of(cluster, trust)) as client:
            client.declare_queue("sent")
            while not ended.is_set():
                client.publish(b"%d" % sent[0], "", "sent")
                sent[0] += 1

    thread = threading.Thread(target=publish)
    thread.start()
    eventually(lambda: sent[0] > 10, WAIT_S, "messages")
    for secrets in ((FIRST, SECOND), (SECOND, FIRST), (SECOND,)):
        for node in cluster.nodes:
            write(node, *secrets)
            time.sleep(0.3)
        time.sleep(READ_S)
        count = sent[0]
        eventually(lambda count=count: sent[0] > count + 10, WAIT_S, "more messages")
    ended.set()
    thread.join(WAIT_S)
    assert not any(refusals(node) for node in cluster.nodes)
    with Client(url_of(cluster, trust)) as client:
        assert client.declare_queue("sent").messages == sent[0]

    for node in cluster.nodes:
        write(node, FIRST)
    time.sleep(READ_S)
    assert FIRST not in "".join(node.log() for node in cluster.nodes)


def test_node_with_wrong_secret_is_rejected(cluster: Cluster, trust: TlsFiles) -> None:
    n1, n2, n3 = cluster.nodes
    cluster.terminate(n3)
    write(n3, "a-secret-of-other-cluster")
    started = time.monotonic()
    cluster.restart(n3)
    told = "the cluster secrets do not match: use the same --cluster-secret-file on all nodes"
    eventually(lambda: told in n1.log() and told in n2.log(), WAIT_S, "a line in the log")
    theirs = f"rejected the connection: {told}"
    eventually(lambda: theirs in n3.log(), WAIT_S, "a line in its own log")
    time.sleep(3)
    assert n3.http("/ready")[0] == 503
    for node in (n1, n2):
        lines = len(refusals(node))
        assert 1 <= lines <= 1 + (time.monotonic() - started), "one line a second at most"
    write(n3, FIRST)
    cluster.wait_ready()


def test_starting_node_admits_no_unauthenticated_client(cluster: Cluster, trust: TlsFiles) -> None:
    """A node must not assume that security is off before it has loaded the cluster state."""
    node = cluster.nodes[0]
    cluster.kill(node)
    cluster.restart(node)
    url = f"raftmqs://{node.address}//?ca={trust.ca}"
    refused = 0
    ends = time.monotonic() + WAIT_S
    while refused < 3:
        assert time.monotonic() < ends
        try:
            Client(url, connect_timeout=0.5).open()
        except AccessRefused:
            refused += 1
        except Exception:  # noqa: BLE001  # not listening yet, or no leader
            time.sleep(0.01)
        else:
            pytest.fail("a client without a password was let in")
    cluster.wait_ready()


def test_new_node_needs_cluster_secret_to_join(cluster: Cluster, trust: TlsFiles) -> None:
    def raftmq(*words: str) -> subprocess.CompletedProcess[str]:
        return NODES.run(
            [sys.executable, "-m", "broker.cli", "cluster", *words, "--url", cluster.http_urls[0]],
            cwd=cluster.directory,
            env=python_environment(RAFTMQ_USER="admin", RAFTMQ_PASSWORD=PASSWORD),
            timeout=30,
        )

    node = cluster.join("n4")
    done = raftmq("add", "n4", f"127.0.0.1:{node.peer_port}")
    assert done.returncode == 0, done.stderr
    write(node, "a-secret-that-no-peer-uses")
    cluster.restart(node)
    eventually(lambda: "cannot join yet" in node.log(), WAIT_S, "a reason")
    eventually(
        lambda: "rejected the connection: the cluster secrets do not match" in node.log(),
        WAIT_S,
        "the reason",
    )
    assert not node.data_dir.exists()
    write(node, FIRST)
    eventually(lambda: node.http("/ready")[0] == 200, WAIT_S, "a node that has joined")
    cluster.terminate(node)
    eventually(lambda: raftmq("remove", "n4", "--yes").returncode == 0, WAIT_S, "its removal")
    cluster.nodes.remove(node)


class Flood:
    """Unauthenticated connections that keep occupying all slots of a port."""

    def __init__(self, port: int, trust: TlsFiles) -> None:
        self._port, self._ended = port, threading.Event()
        names = TlsFiles("", "", "")
        hello = Tls(client_context(TlsFiles(trust.ca), names), "127.0.0.1").pending_output()
        self._data = (
            b"",
            hello[:1],
            hello,
            encode_handshake(b"DEALER"),
            encode_handshake(b"DEALER") + encode_frame(b"J"),
        )
        self.count = 0

    def _run(self) -> None:
        links: deque[socket.socket] = deque()
        while not self._ended.is_set():
            link = socket.socket()
            links.append(link)
            link.bind(("127.0.0.9", 0))
            link.settimeout(1.0)
            with suppress(OSError):
                link.connect(("127.0.0.1", self._port))
                link.send(self._data[self.count % len(self._data)])
                self.count += 1
            if len(links) > HELD:
                links.popleft().close()
            time.sleep(0.002)
        for link in links:
            link.close()

    def __enter__(self) -> Flood:
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()


def test_peers_connect_during_flood_of_unauthenticated_connections(
    cluster: Cluster, trust: TlsFiles
) -> None:
    n1, n2, n3 = cluster.nodes
    with Flood(n1.peer_port, trust) as flood, Flood(n1.http_port, trust):
        eventually(lambda: flood.count > 500, WAIT_S, "a flood")
        for node in (n2, n3):
            cluster.terminate(node)
            cluster.restart(node)
            cluster.wait_ready(nodes=[node])
        cluster.wait_ready()
        with Client(url_of(cluster, trust)) as client:
            client.declare_queue("under a flood")
            for number in range(20):
                client.publish(b"%d" % number, "", "under a flood")
    lines = refusals(n1)
    assert len(lines) < 60


def test_peer_authentication_is_compatible_with_previous_release(
    trust: TlsFiles, tmp_path: Path
) -> None:
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    ours = settings(trust)
    mixed = MixedVersionCluster(tmp_path / "cluster", code, **ours)
    mixed.earlier = {"n1", "n2"}
    for node in mixed.nodes:
        write(node, FIRST)
    with mixed:
        mixed.wait_ready()
