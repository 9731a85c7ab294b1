"""Tests that short-lived activity leaves nothing behind in a node's memory.

A node rarely runs the garbage collector, so it must not create reference cycles either.
"""

import platform
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.memory import ProbedCluster
from benchmarks.steady_load import PAGE, visit
from broker.client import Client
from broker.errors import AccessRefused
from tests.support.certificates import PASSWORD


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProbedCluster]:
    probed = ProbedCluster(tmp_path_factory.mktemp("garbage"), nodes=1, shards=2)
    with probed:
        probed.wait_settled()
        yield probed


def client_comes_and_goes(cluster: ProbedCluster) -> None:
    visit(cluster.url)


def port_is_probed(cluster: ProbedCluster) -> None:
    socket.create_connection(("127.0.0.1", cluster.nodes[0].port)).close()


def lock_result_and_cache_are_used(cluster: ProbedCluster) -> None:
    with Client(cluster.url) as client, client.lock("order"):
        client.results.put("sum", b"5", ttl=60)
        client.cache("prices").put("tea", 3)
        assert (client.results.get("sum"), client.cache("prices").get("tea")) == (b"5", 3)


def page_is_open(cluster: ProbedCluster) -> None:
    for path in ("/metrics", "/history", *PAGE):
        assert cluster.nodes[0].http(path, 30.0)[0] == 200


def password_is_wrong(cluster: ProbedCluster) -> None:
    with pytest.raises(AccessRefused), Client(cluster.url.replace(PASSWORD, "wrong")) as client:
        client.open()
    cluster.settings["RAFTMQ_ADMIN_PASSWORD"] = "wrong"
    try:
        assert cluster.nodes[0].http("/status", 30.0)[0] == 401
    finally:
        cluster.settings["RAFTMQ_ADMIN_PASSWORD"] = PASSWORD


@pytest.mark.slow
@pytest.mark.parametrize(
    "happens",
    [
        client_comes_and_goes,
        port_is_probed,
        lock_result_and_cache_are_used,
        page_is_open,
        password_is_wrong,
    ],
)
def test_activity_leaves_no_reference_cycles(
    cluster: ProbedCluster, happens: Callable[[ProbedCluster], None]
) -> None:
    (node,) = cluster.nodes

    def left() -> dict[str, int]:
        happens(cluster)
        assert node.http("/health", 30.0)[0] == 200  # by now the node has seen the disconnect
        return cluster.garbage(node)

    left()  # the first run imports modules
    assert left() == {}


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it is glibc that would keep it")
def test_memory_used_for_password_hashing_is_returned_to_os(tmp_path: Path) -> None:
    users = [f"user{number}" for number in range(4)]

    def log_in(user: str) -> None:
        with Client(probed.url.replace("admin", user, 1), connect_timeout=30.0) as client:
            client.open()

    with ProbedCluster(tmp_path, nodes=1, shards=2) as probed:
        probed.wait_ready()
        before = probed.reading(probed.nodes[0]).anonymous
        with Client(probed.url, connect_timeout=30.0) as admin:
            for user in users:
                admin.add_user(user, {"*": "app"}, PASSWORD)
        with ThreadPoolExecutor() as threads:
            list(threads.map(log_in, users))
        assert probed.reading(probed.nodes[0]).anonymous - before < 8, "a check takes 16 MiB"
