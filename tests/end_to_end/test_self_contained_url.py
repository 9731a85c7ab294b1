"""Tests of clients that get nothing but a URL with the nodes, the login and the CA."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.client.session.url import Address, parse_url, render
from tests.support.certificates import PASSWORD, Authority, ca_data_of, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def other_ca(tmp_path_factory: pytest.TempPathFactory) -> str:
    return Authority(tmp_path_factory.mktemp("tls") / "other").issue("n", "localhost").ca


@pytest.fixture(scope="module")
def url(other_ca: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A URL in which only the second node and the second CA are of use."""
    files = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("n", "127.0.0.1")
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, settings=secured_by(files)) as cluster:
        eventually(lambda: b'"admin"' in cluster.nodes[0].http("/users")[1], 30, "the first user")
        nodes = f"127.0.0.1:{free_port()}", cluster.nodes[0].address
        ca_data = ca_data_of(other_ca, files.ca)
        yield render(
            Address(nodes, "/", "admin", PASSWORD, True, ca_data=ca_data, safe_defaults=True)
        )


def test_client_prefers_ca_data_to_environment(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTMQ_CA", "/missing")
    with Client(url) as client:
        client.cache("prices").put("a", 1)


@pytest.mark.parametrize("command", ["status", "queue list", "cluster log-level", "context show"])
def test_commands_use_context(url: str, command: str, tmp_path: Path) -> None:
    runner = CliRunner(env={"XDG_CONFIG_HOME": str(tmp_path), "RAFTMQ_CONTEXT": "prod"})
    assert runner.invoke(cli, ["context", "add", "prod", "-"], input=url).exit_code == 0
    result = runner.invoke(cli, command.split())
    assert result.exit_code == 0, result.output
    assert PASSWORD not in result.output and parse_url(url).ca_data[:20] not in result.output
