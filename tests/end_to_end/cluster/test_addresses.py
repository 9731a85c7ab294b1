"""Tests that every command accepts any address of a running cluster."""

import json

import pytest

from broker.cli.addresses import NodeSearch, NotReachable, client_url, http_url_of
from broker.client import Client
from broker.wire.status import decode_status
from tests.end_to_end.cluster.members import wait_settled
from tests.support.cluster import Cluster
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


def test_client_and_http_ports_resolve_to_each_other(calm_cluster: Cluster) -> None:
    for node in calm_cluster.nodes:
        assert http_url_of(node.address) == node.http_url
        for url in (node.http_url, f"raftmq://{node.address}//", f"http://{node.address}"):
            (code, status), *_ = NodeSearch([url]).responses("/status")
            assert (code, decode_status(status).node) == (200, node.id)
            assert node.address in client_url(url)
        with Client(client_url(node.http_url)) as client:
            assert len(client.inspect("status")["peers"]) == 2


def test_peer_port_is_rejected_as_node_address(calm_cluster: Cluster) -> None:
    port = calm_cluster.nodes[0].peer_port
    with pytest.raises(NotReachable, match="neither the client port nor the HTTP port of a node"):
        http_url_of(f"127.0.0.1:{port}")


def test_either_url_variable_works_for_all_commands(calm_cluster: Cluster) -> None:
    node, where = calm_cluster.nodes[0], calm_cluster.directory
    shown = raftmq("status", "--json", cwd=where, RAFTMQ_URL=calm_cluster.url)
    assert json.loads(shown.stdout)["ready"], shown.stderr
    listed = raftmq("queue", "list", "--json", cwd=where, RAFTMQ_HTTP_URL=node.http_url)
    assert json.loads(listed.stdout) == [], listed.stderr


def test_commands_accept_either_port_with_any_scheme_or_none(calm_cluster: Cluster) -> None:
    wait_settled(calm_cluster)  # `check-stop` fails until the cluster has settled
    node = calm_cluster.nodes[0]
    for port in (node.port, node.http_port):
        for scheme in ("raftmq://", "http://", ""):
            url = f"{scheme}127.0.0.1:{port}"
            for words in (["queue", "list"], ["cluster", "check-stop", "n2"]):
                result = raftmq(*words, "--url", url, cwd=calm_cluster.directory)
                assert result.returncode == 0, (url, words, result.stderr)
