"""Tests for Host and Origin validation, which applies only to browsers."""

import asyncio
import json

import msgspec
import pytest
from aiohttp.test_utils import TestClient, TestServer

from broker.config import Config, Peer
from broker.errors import ConfigError
from broker.http.app import application
from broker.http.known_hosts import known_hosts
from tests.broker.http.fake_engine import CLUSTER, View

FIREFOX = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0)", "Accept-Language": "en"}
CONFIG = Config(
    cluster_nodes=(Peer("n1", "n1.example.com", 7651), Peer("n2", "192.0.2.2", 7651)),
    advertise_host="mq.example.com",
    http_names="Proxy.example.com, other.example.com",
    dashboard_url="https://Links.example.com:8443/mq/",
)
JOINED = msgspec.structs.replace(CLUSTER.nodes[0], node="n4", address="n4.example.com:7651")
HOSTS = known_hosts(
    CONFIG, "web1.example.com", lambda: msgspec.structs.replace(CLUSTER, nodes=[JOINED])
)


def fault(host: str, method: str = "GET", path: str = "/queues", **headers: str) -> str:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return HOSTS.rejection_reason(method, path, FIREFOX | {"Host": host} | named)


@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1:7652",
        "192.0.2.9",
        "[2001:db8::1]:7652",
        "localhost:9000",
        "shop.localhost:7652",
        "n1:7652",  # a single-label name resolves only on the local network
        "n1.example.com:7652",
        "N1.Example.Com.:7652",
        "n4.example.com",  # a node that joined later
        "mq.example.com",
        "web1.example.com:7652",
        "proxy.example.com",
    ],
)
def test_browser_may_use_ip_addresses_and_known_names(host: str) -> None:
    assert fault(host) == ""
    assert fault(host, "POST", Origin=f"http://{host}") == ""


@pytest.mark.parametrize("host", ["rebound.example", "127.0.0.1.rebound.example:7652", "", ":7652"])
def test_browser_with_unknown_host_is_rejected_with_hint(host: str) -> None:
    assert "--http-names" in fault(host)
    assert fault(host, path="/health") == fault(host, path="/ready") == ""


@pytest.mark.parametrize("left", ["User-Agent", "Accept-Language"])
def test_single_browser_header_is_enough_to_detect_browser(left: str) -> None:
    headers = {"Host": "rebound.example", left: FIREFOX[left]}
    assert HOSTS.rejection_reason("GET", "/metrics", headers)


def test_non_browser_client_may_use_any_host() -> None:
    for agent in ("Prometheus/3.1.0", "kube-probe/1.33", "curl/8.5.0", "Python-urllib/3.11"):
        headers = {"Host": "raftmq.shop.svc.cluster.local:7652", "User-Agent": agent}
        assert HOSTS.rejection_reason("GET", "/metrics", headers) == ""
        assert HOSTS.rejection_reason("POST", "/cluster/limits", headers) == ""


@pytest.mark.parametrize(
    "origin", ["http://127.0.0.1:3000", "https://rebound.example", "null", "http://[", ""]
)
def test_cross_origin_write_is_rejected(origin: str) -> None:
    assert "cross-site write requests" in fault("127.0.0.1:7652", "POST", Origin=origin)
    assert "cross-site write requests" in fault("127.0.0.1:7652", "DELETE", Origin=origin)


def test_write_from_configured_proxy_origin_is_allowed() -> None:
    assert fault("127.0.0.1:7652", "POST", Origin="https://proxy.example.com:8443") == ""


def test_host_is_validated_before_handler_runs() -> None:
    view = View()

    async def ask() -> tuple[int, bytes]:
        async with TestClient(TestServer(application(view))) as client:
            headers = FIREFOX | {"Host": "rebound.example"}
            answer = await client.post("/cluster/limits", json={"queues_max": 5}, headers=headers)
            return answer.status, await answer.read()

    status, body = asyncio.run(ask())
    assert status == 421
    assert "'rebound.example'" in json.loads(body)["error"]
    assert view.in_force == View().in_force


@pytest.mark.parametrize("names", ["https://mq.example.com", "mq.example.com:443", "a b"])
def test_invalid_http_names_setting_is_rejected(names: str) -> None:
    with pytest.raises(ConfigError, match=r"--http-names: .* omit the scheme and port"):
        Config(http_names=names)


def test_host_of_the_dashboard_url_is_accepted() -> None:
    assert fault("links.example.com:8443") == ""


@pytest.mark.parametrize("url", ["mq.example.com", "https://me:pw@mq", "https://mq/#/", "http://"])
def test_invalid_dashboard_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="--dashboard-url must be"):
        Config(dashboard_url=url)
