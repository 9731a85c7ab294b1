"""Tests for how commands resolve addresses, including those of older nodes."""

import json
import os
import re
import ssl
import subprocess
import sys
import threading
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import msgspec
import pytest
import zmq
from click.testing import CliRunner

from broker.cli import cli, http_client
from broker.cli.addresses import (
    NodeSearch,
    NotReachable,
    client_url,
    http_url_of,
    split_urls,
    with_nodes,
)
from broker.cli.commands.status import DEFAULT_URLS
from broker.cli.connection import NoResponse
from broker.cli.http_client import fetch
from broker.cli.node_requests import DEFAULT_URL
from broker.client.session.url import parse_url
from broker.errors import ConfigError
from broker.system.host_names import Resolver
from broker.wire.status import NodeStatus, PeerStatus, encode_status
from tests.support.certificates import Authority
from tests.support.ports import free_port

DOCKERFILE = Path(__file__).parents[3] / "deploy" / "Dockerfile"
STATUS = NodeStatus(
    version="0.1.0",
    node="n1",
    boot=7,
    cluster="test",
    ready=True,
    reason="",
    peers=[PeerStatus(node="n2", connected=True, client_address="192.0.2.2:7650")],
    shards=[],
    sessions=[],
    queues=[],
)


class Page(BaseHTTPRequestHandler):
    """A handler that responds to every GET request with a node status."""

    status = STATUS

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(encode_status(self.status))

    def log_message(self, *words: object) -> None:
        pass


@pytest.fixture
def http_port() -> Iterator[int]:
    """Run a fake HTTP server of an older node and yield its port."""
    with HTTPServer(("127.0.0.1", 0), Page) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.fixture
def old_node() -> Iterator[int]:
    """Yield the client port of a fake old node, whose denial has only a code and a message."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        port = router.bind_to_random_port("tcp://127.0.0.1")

        def deny() -> None:
            identity, frame = router.recv_multipart()
            router.send_multipart([identity, frame[:1] + msgspec.msgpack.encode([[2, 530, "no"]])])

        thread = threading.Thread(target=deny, daemon=True)
        thread.start()
        yield port
        thread.join(5)


def test_proxy_environment_variables_are_ignored(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("no_proxy", "")
    assert fetch(f"http://127.0.0.1:{http_port}", "/status")[0] == 200


@pytest.mark.slow
def test_credentials_are_sent_over_plain_http_only_to_localhost(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str | None] = []
    monkeypatch.setattr(
        Page, "log_request", lambda page, *_: asked.append(page.headers["Authorization"])
    )
    monkeypatch.setenv("RAFTMQ_USER", "admin")
    monkeypatch.setenv("RAFTMQ_PASSWORD", "secret")
    monkeypatch.delenv("RAFTMQ_PASSWORD_FILE", raising=False)
    fetch(f"http://127.0.0.1:{http_port}", "/status")
    next(NodeSearch([f"raftmq://shop:own@127.0.0.1:{http_port}"]).responses("/status"))
    monkeypatch.setattr(http_client, "is_local_host", lambda host: False)
    fetch(f"http://127.0.0.1:{http_port}", "/status")
    logins = [b64decode(each.split()[1]) for each in asked if each]
    assert (logins[0], logins[-1], asked[-1]) == (b"admin:secret", b"shop:own", None)


def test_cluster_secret_cookie_is_sent_only_to_known_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another host could use the cookie to brute-force a weak secret."""
    for name in ("USER", "PASSWORD", "PASSWORD_FILE", "CLUSTER_SECRET_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)
    monkeypatch.setenv("RAFTMQ_CLUSTER_SECRET", "a secret of the nodes")
    monkeypatch.setenv("RAFTMQ_CLUSTER_NODES", "n1:192.0.2.1:7651,n2:N2.example.com:7651")
    monkeypatch.setenv("RAFTMQ_JOIN", "[2001:db8::4]:7651")
    monkeypatch.setenv("RAFTMQ_HTTP_HOST", "192.0.2.5")
    nodes = ["127.0.0.1", "192.0.2.1", "n2.example.com", "2001:db8::4", "192.0.2.5"]
    hosts = (*nodes, "192.0.2.9", "example.com")
    assert [host for host in hosts if http_client._authorization(host, None)] == nodes
    for name in ("CLUSTER_NODES", "JOIN", "HTTP_HOST"):
        monkeypatch.delenv(f"RAFTMQ_{name}")
    assert not http_client._authorization("192.0.2.1", None)
    assert "Authorization" in http_client._authorization("192.0.2.9", ("shop", b"own"))


@pytest.mark.parametrize(("listed", "is_sent"), [("127.0.0.1", True), ("127.0.0.9", False)])
def test_only_recipient_of_cookie_can_report_further_nodes(
    listed: str, is_sent: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("USER", "PASSWORD", "PASSWORD_FILE", "CLUSTER_SECRET_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)
    monkeypatch.setenv("RAFTMQ_CLUSTER_SECRET", "a secret of the nodes")
    monkeypatch.setenv("RAFTMQ_JOIN", f"{listed}:7651")
    monkeypatch.setattr(http_client, "is_local_host", lambda host: False)
    monkeypatch.setattr(http_client, "_reported_hosts", set())
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(trust.cert, trust.key)
    with HTTPServer(("127.0.0.1", 0), Page) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert http_client.status_of(f"https://127.0.0.1:{server.server_port}", trust) == STATUS
    assert bool(http_client._authorization("192.0.2.2", None)) == is_sent
    assert not http_client._authorization("192.0.2.9", None)


def test_command_explains_that_credentials_were_withheld(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(page: Page) -> None:
        page.send_response(401)
        page.end_headers()
        page.wfile.write(b'{"error": "log in"}')

    def status_output() -> str:
        run = CliRunner().invoke(cli, ["status", "--url", f"http://127.0.0.1:{http_port}"])
        assert run.exit_code == 1
        return run.output

    monkeypatch.setattr(Page, "do_GET", refuse)
    monkeypatch.setattr(http_client, "is_local_host", lambda host: False)
    for name in ("PASSWORD", "PASSWORD_FILE", "CLUSTER_SECRET", "CLUSTER_SECRET_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)
    assert status_output() == "Error: log in\n"
    monkeypatch.setenv("RAFTMQ_PASSWORD", "secret")
    assert "never sent unencrypted: use https://" in status_output()


def test_docker_health_check_bypasses_proxy(http_port: int) -> None:
    check = re.search(r"^HEALTHCHECK [^[]+CMD (\[.+\])$", DOCKERFILE.read_text(), re.MULTILINE)
    assert check is not None
    _, *words = json.loads(check[1])

    def code(port: int) -> int:
        proxy = {"http_proxy": f"http://127.0.0.1:{free_port()}", "no_proxy": ""}
        environment = os.environ | proxy | {"RAFTMQ_HTTP_PORT": str(port)}
        command = [sys.executable, *words]
        return subprocess.run(command, env=environment, capture_output=True, timeout=60).returncode

    assert (code(http_port), code(free_port())) == (0, 1)


def test_url_lists_are_split_and_validated() -> None:
    assert split_urls(["http://192.0.2.1:1,http://192.0.2.2:2 raftmq://a:1,b:2//", "c:3"]) == [
        "http://192.0.2.1:1",
        "http://192.0.2.2:2",
        "raftmq://a:1,b:2//",
        "c:3",
    ]
    assert split_urls(["http://a:1,b:2"]) == ["http://a:1", "http://b:2"]
    with pytest.raises(ConfigError, match="expected raftmq://host:port or http://host:port") as no:
        split_urls(["redis://guest:secret@a:1"])
    assert "secret" not in str(no.value)


def test_default_url_expands_to_node_and_dev_addresses() -> None:
    assert split_urls([DEFAULT_URL]) == [*DEFAULT_URLS]


def test_client_url_of_older_node_falls_back_to_its_peers(http_port: int) -> None:
    assert client_url(f"http://127.0.0.1:{http_port}") == "raftmq://192.0.2.2:7650//"


def test_client_url_fails_for_older_node_without_peers(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Page, "status", msgspec.structs.replace(STATUS, peers=[]))
    with pytest.raises(ConfigError, match="does not report its client port"):
        client_url(f"http://127.0.0.1:{http_port}")


def test_http_url_lookup_fails_for_older_node(old_node: int) -> None:
    with pytest.raises(NotReachable, match="does not report its HTTP port"):
        http_url_of(f"127.0.0.1:{old_node}")


@pytest.mark.slow
def test_http_port_is_detected_despite_raftmq_scheme(http_port: int) -> None:
    search = NodeSearch([f"raftmq://127.0.0.1:{http_port}//"])
    assert next(search.responses("/status"))[0] == 200


def test_closed_port_is_reported_as_unreachable() -> None:
    port = free_port()
    search = NodeSearch([f"http://127.0.0.1:{port}", f"raftmq://127.0.0.1:{port}//"])
    assert list(search.responses("/status")) == []
    assert search.fault == (
        f"no node responded at http://127.0.0.1:{port}; "
        f"127.0.0.1:{port} is not reachable (Connection refused)"
    )


@pytest.mark.parametrize("scheme", ["http", "raftmq"])
@pytest.mark.parametrize("words", ["queue list", "status", "cluster members", "doctor"])
def test_unreachable_node_raises_error_with_exit_code_2(words: str, scheme: str) -> None:
    url = f"{scheme}://127.0.0.1:{free_port()}"
    ended = CliRunner().invoke(cli, [*words.split(), "--url", url], standalone_mode=False)
    assert isinstance(ended.exception, ConfigError | NoResponse), ended


def test_slow_dns_lookup_respects_request_timeout() -> None:
    answers = threading.Event()

    def find(_: str) -> list[str]:
        answers.wait(10)
        return ["127.0.0.1"]

    with pytest.raises(OSError, match=r"cannot resolve host gone\.example: no DNS server"):
        fetch("http://gone.example:7652", "/ready", 0.01, names=Resolver(find))
    assert not answers.is_set()
    answers.set()


@pytest.mark.parametrize(
    "url", ["http://[::1:7652", "http://u:secret@127.0.0.1:1", "http://127.0.0.1:none", "http://"]
)
def test_malformed_url_is_rejected_without_leaking_password(url: str) -> None:
    search = NodeSearch([url])
    with suppress(ConfigError):
        assert list(search.responses("/status")) == []
        assert "--url" in search.fault
    with pytest.raises(ConfigError) as wrong:
        parse_url(client_url(url))
    assert "secret" not in str(wrong.value) + search.fault


def test_url_hosts_can_be_replaced() -> None:
    url = "raftmqs://u:p@h1:1,h2:2/shop?ca=/x"
    assert with_nodes(url, "h3:3") == "raftmqs://u:p@h3:3/shop?ca=/x"
    assert with_nodes("raftmq://h1", "h3:3,h4:4") == "raftmq://h3:3//;raftmq://h4:4//"
    assert client_url("h1:1") == "raftmq://h1:1"
