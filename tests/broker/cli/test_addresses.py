"""What commands make of addresses: those of other programs and of older nodes."""

from __future__ import annotations

import json
import os
import re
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

from broker.cli import addresses, cli, http_view
from broker.cli.addresses import (
    NodeSearch,
    NotReachable,
    at_nodes,
    client_url,
    http_url_of,
    split_urls,
)
from broker.cli.commands.status import DEFAULT_URLS
from broker.cli.connection import NoAnswer
from broker.cli.http_view import fetch
from broker.cli.node_requests import DEFAULT_URL
from broker.client.session.url import parse_url
from broker.errors import ConfigError
from broker.system.host_names import Names
from broker.wire.status import NodeStatus, PeerStatus, encode_status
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
    """A node's status, whatever is asked."""

    status = STATUS

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(encode_status(self.status))

    def log_message(self, *words: object) -> None:
        pass


@pytest.fixture
def http_port() -> Iterator[int]:
    """The HTTP side of an older node."""
    with HTTPServer(("127.0.0.1", 0), Page) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


@pytest.fixture
def old_node() -> Iterator[int]:
    """The port for clients of a node that denies with a code and a text alone."""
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


def test_the_environments_proxy_is_not_asked(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("no_proxy", "")
    assert fetch(f"http://127.0.0.1:{http_port}", "/status")[0] == 200


def test_the_user_is_named_to_this_machine_but_not_in_clear_text_to_others(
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
    next(NodeSearch([f"raftmq://shop:own@127.0.0.1:{http_port}"]).answers("/status"))
    monkeypatch.setattr(http_view, "is_here", lambda host: False)
    fetch(f"http://127.0.0.1:{http_port}", "/status")
    logins = [b64decode(each.split()[1]) for each in asked if each]
    assert (logins[0], logins[-1], asked[-1]) == (b"admin:secret", b"shop:own", None)


def test_the_secret_of_the_nodes_is_for_nodes_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """A weak one could be guessed from the cookie."""
    for name in ("USER", "PASSWORD", "PASSWORD_FILE", "CLUSTER_SECRET_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)
    monkeypatch.setenv("RAFTMQ_CLUSTER_SECRET", "a secret of the nodes")
    monkeypatch.setenv("RAFTMQ_CLUSTER_NODES", "n1:192.0.2.1:7651,n2:N2.example.com:7651")
    monkeypatch.setenv("RAFTMQ_JOIN", "[2001:db8::4]:7651")
    monkeypatch.setenv("RAFTMQ_HTTP_HOST", "192.0.2.5")
    nodes = ["127.0.0.1", "192.0.2.1", "n2.example.com", "2001:db8::4", "192.0.2.5"]
    hosts = (*nodes, "192.0.2.9", "example.com")
    assert [host for host in hosts if http_view._authorization(host, None)] == nodes
    for name in ("CLUSTER_NODES", "JOIN", "HTTP_HOST"):
        monkeypatch.delenv(f"RAFTMQ_{name}")
    assert not http_view._authorization("192.0.2.1", None)
    assert "Authorization" in http_view._authorization("192.0.2.9", ("shop", b"own"))


def test_a_command_says_that_it_has_held_back_a_login(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(page: Page) -> None:
        page.send_response(401)
        page.end_headers()
        page.wfile.write(b'{"error": "log in"}')

    def said() -> str:
        run = CliRunner().invoke(cli, ["status", "--url", f"http://127.0.0.1:{http_port}"])
        assert run.exit_code == 1
        return run.output

    monkeypatch.setattr(Page, "do_GET", refuse)
    monkeypatch.setattr(http_view, "is_here", lambda host: False)
    for name in ("PASSWORD", "PASSWORD_FILE", "CLUSTER_SECRET", "CLUSTER_SECRET_FILE"):
        monkeypatch.delenv(f"RAFTMQ_{name}", raising=False)
    assert said() == "Error: log in\n"
    monkeypatch.setenv("RAFTMQ_PASSWORD", "secret")
    assert "begin the address with https://" in said()


def test_the_health_check_of_the_image_asks_the_node_and_no_proxy(http_port: int) -> None:
    check = re.search(r"^HEALTHCHECK [^[]+CMD (\[.+\])$", DOCKERFILE.read_text(), re.MULTILINE)
    assert check is not None
    _, *words = json.loads(check[1])

    def code(port: int) -> int:
        proxy = {"http_proxy": f"http://127.0.0.1:{free_port()}", "no_proxy": ""}
        environment = os.environ | proxy | {"RAFTMQ_HTTP_PORT": str(port)}
        command = [sys.executable, *words]
        return subprocess.run(command, env=environment, capture_output=True, timeout=60).returncode

    assert (code(http_port), code(free_port())) == (0, 1)


def test_each_url_of_several_is_asked() -> None:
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


def test_all_commands_look_for_a_node_and_for_raftmq_dev() -> None:
    assert split_urls([DEFAULT_URL]) == [*DEFAULT_URLS]


def test_an_older_node_names_its_peers_ports_for_clients(http_port: int) -> None:
    assert client_url(f"http://127.0.0.1:{http_port}") == "raftmq://192.0.2.2:7650//"


def test_an_older_node_alone_does_not_say_where_clients_are_served(
    http_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Page, "status", msgspec.structs.replace(STATUS, peers=[]))
    with pytest.raises(ConfigError, match="does not report its port for clients"):
        client_url(f"http://127.0.0.1:{http_port}")


def test_an_older_node_does_not_say_where_http_is(
    old_node: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(addresses, "HTTP_PORT", free_port())
    with pytest.raises(NotReachable, match="does not report its HTTP port"):
        http_url_of(f"127.0.0.1:{old_node}")


def test_a_port_for_http_is_one_whatever_the_url_calls_it(http_port: int) -> None:
    search = NodeSearch([f"raftmq://127.0.0.1:{http_port}//"])
    assert next(search.answers("/status"))[0] == 200


def test_a_dead_port_is_called_dead() -> None:
    port = free_port()
    search = NodeSearch([f"http://127.0.0.1:{port}", f"raftmq://127.0.0.1:{port}//"])
    assert list(search.answers("/status")) == []
    assert search.fault == (
        f"no node answers at http://127.0.0.1:{port}; "
        f"127.0.0.1:{port} is not reachable (Connection refused)"
    )


@pytest.mark.parametrize("scheme", ["http", "raftmq"])
@pytest.mark.parametrize("words", ["queue list", "status", "cluster members", "doctor"])
def test_a_command_that_no_node_answers_ends_with_code_2(words: str, scheme: str) -> None:
    url = f"{scheme}://127.0.0.1:{free_port()}"
    ended = CliRunner().invoke(cli, [*words.split(), "--url", url], standalone_mode=False)
    assert isinstance(ended.exception, ConfigError | NoAnswer), ended


def test_a_name_without_an_answer_takes_no_longer_than_a_node_without_one() -> None:
    answers = threading.Event()

    def find(_: str) -> list[str]:
        answers.wait(10)
        return ["127.0.0.1"]

    with pytest.raises(OSError, match=r"cannot find host gone\.example: no DNS server"):
        fetch("http://gone.example:7652", "/ready", 0.01, names=Names(find))
    assert not answers.is_set()
    answers.set()


@pytest.mark.parametrize(
    "url", ["http://[::1:7652", "http://u:secret@127.0.0.1:1", "http://127.0.0.1:none", "http://"]
)
def test_what_cannot_be_an_address_is_said_to_be_none(url: str) -> None:
    search = NodeSearch([url])
    with suppress(ConfigError):
        assert list(search.answers("/status")) == []
        assert "--url" in search.fault
    with pytest.raises(ConfigError) as wrong:
        parse_url(client_url(url))
    assert "secret" not in str(wrong.value) + search.fault


def test_a_url_can_name_other_nodes() -> None:
    url = "raftmqs://u:p@h1:1,h2:2/shop?ca=/x"
    assert at_nodes(url, "h3:3") == "raftmqs://u:p@h3:3/shop?ca=/x"
    assert at_nodes("raftmq://h1", "h3:3,h4:4") == "raftmq://h3:3,h4:4"
    assert client_url("h1:1") == "raftmq://h1:1"
