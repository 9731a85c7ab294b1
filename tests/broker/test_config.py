"""Tests for `Config`, which rejects an invalid setting by its command-line name."""

from collections.abc import Callable
from dataclasses import FrozenInstanceError
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker import config as module
from broker.cli.settings.node_options import make_config
from broker.config import Config, Peer, parse_addresses, parse_cluster_nodes, raft_id
from broker.errors import ConfigError

THREE = parse_cluster_nodes("n1:192.0.2.1:7651, n2:192.0.2.2:7651,n3:[fd00::3]:7651,")


def test_default_config_listens_only_on_localhost() -> None:
    config = Config()
    assert (config.host, config.peer_host, config.http_host) == ("127.0.0.1",) * 3
    assert (config.port, config.peer_port, config.http_port) == (7650, 7651, 7652)
    assert config.client_address == "127.0.0.1:7650"
    with pytest.raises(FrozenInstanceError):
        config.port = 1  # type: ignore[misc]


def test_cluster_nodes_are_parsed() -> None:
    assert (
        Peer("n1", "192.0.2.1", 7651),
        Peer("n2", "192.0.2.2", 7651),
        Peer("n3", "fd00::3", 7651),
    ) == THREE


@pytest.mark.parametrize(
    "text",
    ["", " , ", "n1", "n1:host", "n1:7651", "n1:host:", "n1:host:0", "n1:host:65536", ":h:1"],
)
def test_malformed_node_list_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"--cluster-nodes.*name:host:peer-port"):
        parse_cluster_nodes(text)


def test_semicolon_in_node_list_suggests_commas() -> None:
    with pytest.raises(ConfigError, match="separate the nodes with commas"):
        parse_cluster_nodes("n1:h:1;n2:h:2")


@pytest.mark.parametrize("parse", [parse_cluster_nodes, parse_addresses])
def test_address_error_does_not_leak_password(parse: Callable[[str], object]) -> None:
    for text in ("raftmq://me:geheim@h:1", "n1:me:geheim@h:1", "n1:me:geheim@h"):
        with pytest.raises(ConfigError, match="remove the user name and password") as refused:
            parse(text)
        assert "geheim" not in str(refused.value)


@given(st.text(max_size=30))
def test_any_node_list_parses_or_raises_config_error(text: str) -> None:
    try:
        peers = parse_cluster_nodes(text)
    except ConfigError:
        return
    assert peers
    assert all(peer.id and peer.host and 0 < peer.peer_port < 65_536 for peer in peers)


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ({"node_id": "n9"}, r"--node-id 'n9' is not one of --cluster-nodes \(n1, n2, n3\)"),
        ({"node_id": "n9"}, r"an existing cluster, run `raftmq cluster add`.* --join"),
        ({"cluster_nodes": (*THREE, Peer("n2", "other", 1))}, "lists a node twice"),
        ({"cluster_nodes": (*THREE, Peer("n4", "192.0.2.1", 7651))}, "the same address"),
        (
            {"cluster_nodes": (*THREE, Peer("n4", "0.0.0.0", 7651))},
            "'0.0.0.0' of n4 is not an address",
        ),
        ({"cluster_nodes": (*THREE, Peer("n4", "a b", 7651))}, "'a b' of n4 is not an address"),
        ({"cluster_nodes": (*THREE, Peer("a b", "x", 1))}, "'a b' is not a valid node name"),
        ({"cluster_nodes": (*THREE, Peer("n" * 65, "x", 1))}, "is not a valid node name"),
        ({"cluster_name": ""}, "--cluster-name is empty"),
        ({"data_dir": ""}, "--data-dir is empty"),
        ({"zone": "rack 1"}, "--zone 'rack 1' is not a valid name"),
        ({"peer_port": 7000}, "--peer-port 7000 does not match port 7651 in --cluster-nodes"),
        ({"port": 7651}, "--port and --peer-port are both 7651"),
        ({"http_port": 7650}, "--port and --http-port are both 7650"),
        ({"http_port": 7650, "http_host": "::"}, "--port and --http-port are both 7650"),
        ({"port": 0}, "--port 0 must be at least 1"),
        ({"http_port": 65_536}, "--http-port 65536 is not between 1 and 65535"),
        ({"shards": 1}, "--shards 1 is not between 2 and 65534"),
        ({"shards": 65_535}, "--shards 65535 is not between"),
        ({"tick_ms": 0}, "--tick-ms 0 must be at least 1"),
        ({"window_max": -5}, "--window-max -5 must be at least 1"),
        ({"grace_ms": -1}, "--grace-ms -1 must be at least 0"),
        ({"grace_ms": 600_001}, "--grace-ms-max 600000 is too small for --grace-ms 600001"),
        (
            {"election_ticks": 4, "heartbeat_ticks": 4},
            "--election-ticks 4 is too small.*at least 5",
        ),
        ({"body_bytes_max": 64 << 20}, "--frame-bytes-max 67108864 is too small for --body-bytes"),
        ({"unconfirmed_bytes_max": 1 << 20}, "--unconfirmed-bytes-max 1048576 is too small"),
    ],
)
def test_invalid_setting_error_names_option(settings: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        Config(**{"node_id": "n1", "cluster_nodes": THREE, **settings})


def test_same_port_is_allowed_on_different_addresses() -> None:
    assert Config(http_host="127.0.0.2", http_port=7650).http_port == 7650


def test_grace_period_may_be_zero() -> None:
    assert Config(grace_ms=0).grace_ms == 0


def test_advertised_client_address_is_reachable() -> None:
    def address(**settings: Any) -> str:
        return Config(cluster_nodes=THREE, **settings).client_address

    assert address(host="192.0.2.1") == "192.0.2.1:7650"
    assert address(host="0.0.0.0") == "192.0.2.1:7650"
    assert address(host="0.0.0.0", advertise_host="mq.example", port=1) == "mq.example:1"
    assert address(host="2001:db8::1") == "[2001:db8::1]:7650"
    assert address(host="::", advertise_host="[2001:db8::2]") == "[2001:db8::2]:7650"


def test_listen_address_may_be_in_brackets(tmp_path: Path) -> None:
    hosts = dict.fromkeys(("host", "peer_host", "http_host"), "[2001:db8::1]")
    config = make_config({**hosts, "data_dir": str(tmp_path)})
    assert {config.host, config.peer_host, config.http_host} == {"2001:db8::1"}
    assert config.http_address == "[2001:db8::1]:7652"


def test_raft_ids_never_change() -> None:
    """The ids are stored in every log, so a node with a new id would not recognize its own."""
    assert [raft_id(name) for name in ("n1", "n2", "raftmq-0")] == [
        158052513321136,
        62316096715407,
        140634757877430,
    ]
    assert all(0 < raft_id(f"node-{number}") < 1 << 48 for number in range(1000))


def test_node_names_with_colliding_ids_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "raft_id", lambda node: 7)
    with pytest.raises(
        ConfigError, match="rename one of n1, n2, n3, because their internal ids collide"
    ):
        Config(cluster_nodes=THREE)


def test_cluster_id_depends_on_name_but_not_on_node() -> None:
    ids = {Config(cluster_name=name).cluster_id for name in ("raftmq", "other")}
    assert len(ids) == 2
    assert {len(id) for id in ids} == {8}
    for peer in THREE:
        assert (
            Config(cluster_nodes=THREE, node_id=peer.id).cluster_id
            == Config(cluster_nodes=THREE[::-1]).cluster_id
        )


def test_dashboard_address_is_never_wildcard() -> None:
    """A browser cannot connect to a wildcard, so the advertised client host is used."""

    def page(**settings: Any) -> str:
        return Config(cluster_nodes=THREE, **settings).dashboard_address

    assert page(http_host="192.0.2.7") == "192.0.2.7:7652"
    assert page(http_host="0.0.0.0", advertise_host="n1.example.com") == "n1.example.com:7652"
    assert page(http_host="::", host="0.0.0.0", http_port=80) == f"{THREE[0].host}:80"
