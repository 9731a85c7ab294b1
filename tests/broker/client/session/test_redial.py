"""Tests how quickly a client returns to a proxy that is its only route to the cluster."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from broker.client import Client
from broker.client.session.link import CLOSED_EARLY, NOT_A_CLIENT_PORT
from broker.client.session.redial import Redial
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import Cluster, eventually
from tests.support.link import PROXY_HOST, Link


@pytest.fixture(scope="module")
def trust(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls") / "ca").issue("n1", "127.0.0.1", PROXY_HOST)


@pytest.fixture(scope="module")
def node(tmp_path_factory, trust):
    """A node whose advertised address drops packets, because its listen queue is full."""
    settings = {"RAFTMQ_ADVERTISE_HOST": PROXY_HOST, **settings_of(trust)}
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, settings=settings) as cluster:
        place = PROXY_HOST, cluster.nodes[0].port
        with socket.create_server(place, backlog=0), socket.create_connection(place):
            yield cluster.nodes[0]


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize(("has_tls", "is_new"), [(False, False), (True, False), (True, True)])
def test_client_returns_within_a_second_of_its_proxy(node, trust, has_tls, is_new):
    with Link(node.address) as proxy, ThreadPoolExecutor() as threads:
        url = f"raftmqs://{proxy.address}?ca={trust.ca}" if has_tls else f"raftmq://{proxy.address}"
        with Client(url, grace=30) as first:
            first.declare_queue("jobs")
            proxy.cut()
            client = Client(url, connect_timeout=30) if is_new else first
            call = threads.submit(client.declare_queue, "jobs")
            io = eventually(lambda: client._io, 10, "the first attempt")
            eventually(
                lambda: io._dialer.timeout_factor == 4 and io.node_address.startswith(PROXY_HOST),
                10,
                "a long attempt at the node's own address",
            )
            proxy.restore()
            began = time.monotonic()
            eventually(lambda: io.node_address == proxy.address, 10, "the return to the proxy")
            assert time.monotonic() - began < 1
            call.result(10)
            client.close()


@pytest.mark.parametrize(
    ("flags", "fault", "is_redialed"),
    [
        pytest.param("up served down", "", True, id="closed"),
        pytest.param("down", "", True, id="refused"),
        pytest.param("", "", True, id="packets dropped"),
        pytest.param("down is_reached", CLOSED_EARLY, True, id="no backend"),
        pytest.param("down is_reached", NOT_A_CLIENT_PORT, False, id="other protocol"),
        pytest.param("is_connected", "", False, id="busy"),
        pytest.param("up served", "", False, id="no majority"),
        pytest.param("up down is_reached", CLOSED_EARLY, False, id="no session"),
    ],
)
def test_address_is_redialed_only_while_no_node_listens(flags, fault, is_redialed):
    names = ("up", "served", "down", "is_reached", "is_connected")
    link = SimpleNamespace(node="a:1", fault=fault, **{name: name in flags for name in names})
    redial = Redial(500, lambda: 0.0)
    redial.record_failure(link, 0)
    assert (redial.due_ms is not None) == is_redialed
