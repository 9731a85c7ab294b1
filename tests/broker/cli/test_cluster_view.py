"""Tests for the member list output and for the settings of a joining node."""

from dataclasses import replace

import msgspec
import pytest

from broker.actions.nodes_as_text import describe, moves_text, spread_text
from broker.config import Config, Peer, join_address, parse_addresses, split_address
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    decode_identity,
    encode_identity,
    founding_identity,
)
from broker.core.cluster.members.own_request import config_from_identity
from broker.errors import ConfigError
from broker.wire.status import ClusterStatus, MemberStatus, ShardMove


def member(node: str, votes: list[int], learns: list[int] | None = None) -> MemberStatus:
    return MemberStatus(
        node=node,
        address=f"{node}:7651",
        state="member" if votes else "joining",
        known=bool(votes),
        connected=True,
        votes=votes,
        learns=learns or [],
    )


def test_member_list_is_printed_as_table() -> None:
    drained = msgspec.structs.replace(member("n1", [0, 1, 2, 5]), leads=[2], drained=True)
    nodes = [drained, member("n4", [], [0])]
    text = describe(ClusterStatus(version=3, settled=True, moving=[], nodes=nodes))
    assert text.splitlines() == [
        "membership version 3, settled",
        "",
        "NODE  PEER ADDRESS  STATE    CONNECTED  SEEN   LEADS  VOTER IN  LEARNER IN",
        "n1    n1:7651       drained  yes        yes    2      0-2,5     -",
        "n4    n4:7651       joining  yes        never  -      -         0",
    ]


def test_unsettled_member_list_shows_moving_shards() -> None:
    moving = describe(ClusterStatus(version=4, settled=False, moving=[1, 3], nodes=[]))
    assert "not settled; shards being moved: 1, 3" in moving
    assert "does not exist yet" in describe(
        ClusterStatus(version=0, settled=False, moving=[], nodes=[])
    )


def test_rebalance_plan_shows_replica_and_byte_counts() -> None:
    nodes = [member("n1", [0, 1, 2, 3]), member("n2", [0])]
    seen = ClusterStatus(version=4, settled=True, moving=[], nodes=nodes)
    moves = [
        ShardMove(shard=number, comes=["n2"], goes=["n1"], bytes=size)
        for number, size in ((1, 1_500_000_000), (2, None))
    ]
    assert spread_text(seen, moves).splitlines() == [
        "NODE  REPLICAS  AFTER",
        "n1           4      2",
        "n2           1      3",
    ]
    assert moves_text(moves[:1]) == "1 shard will move: 1 replica, about 1,500.0 MB"
    assert moves_text(moves) == (
        "2 shards will move: 2 replicas, about 1,500.0 MB excluding shards 2, "
        "whose leaders did not respond"
    )


CHARTER = ClusterIdentity(b"12345678", "shop", 5, 3, (("n1", "a", 1), ("n4", "d", 4)))


def test_cluster_identity_survives_encoding() -> None:
    assert decode_identity(encode_identity(CHARTER)) == CHARTER
    assert founding_identity(Config()).nodes == (("n1", "127.0.0.1", 7651),)


def test_joining_node_adopts_cluster_settings() -> None:
    asked = Config(node_id="n4", join="a:1", peer_port=4)
    config = config_from_identity(asked, CHARTER)
    assert (config.cluster_name, config.shards, config.join) == ("shop", 5, "")
    assert config.cluster_nodes == (Peer("n1", "a", 1), Peer("n4", "d", 4))


def test_joining_node_rejects_mismatched_peer_port() -> None:
    with pytest.raises(ConfigError, match=r"peer port 4, but --peer-port is 9"):
        config_from_identity(Config(node_id="n4", join="a:1", peer_port=9), CHARTER)


@pytest.mark.parametrize(
    ("name", "value", "own"),
    [("shards", 8, 5), ("replication_factor", 5, 3), ("cluster_name", "raftmq", "shop")],
)
def test_joining_node_rejects_settings_that_conflict_with_cluster(
    name: str, value: object, own: object
) -> None:
    asked = replace(Config(node_id="n4", join="a:1", peer_port=4), **{name: value})
    option = "--" + name.replace("_", "-")
    with pytest.raises(ConfigError, match=f"{option} is {value}.*set {option} {own}"):
        config_from_identity(asked, CHARTER, ["node_id", name])
    config_from_identity(replace(asked, **{name: own}), CHARTER, ["node_id", name])


def test_immutable_settings_are_checked_at_every_start() -> None:
    CHARTER.check(Config(shards=5))
    with pytest.raises(ConfigError, match=r"--shards is 8.*created with 5"):
        CHARTER.check(Config(shards=8))


def test_joining_node_accepts_every_factor_that_the_cluster_has_had() -> None:
    charter = msgspec.structs.replace(CHARTER, later_factors=(5, 4))

    def join_with(factor: int) -> Config:
        asked = Config(node_id="n4", join="a:1", peer_port=4, replication_factor=factor)
        return config_from_identity(asked, charter, ["replication_factor"])

    assert [join_with(factor).replication_factor for factor in (3, 4, 5)] == [3, 3, 3]
    with pytest.raises(ConfigError, match=r"is 7, but the cluster's is 4.*cluster replicas 7"):
        join_with(7)


@pytest.mark.parametrize("text", ["", "a", "a:", ":7", "a:0", "a:70000", "a:b", ","])
def test_invalid_join_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="--join"):
        parse_addresses(text)


@pytest.mark.parametrize(
    "text", ["h h:1", "tcp://1.2.3.4:7", "*:7", "a/b:7", "x" * 254 + ":7", "[:7", "a\n:7"]
)
def test_address_with_invalid_host_is_rejected(text: str) -> None:
    assert split_address(text) == ("", 0)


def test_ipv6_addresses_and_host_names_are_parsed() -> None:
    assert split_address("[::1]:7651") == ("::1", 7651)
    assert split_address(join_address("2001:db8::1", 7651)) == ("2001:db8::1", 7651)
    assert split_address("2001:db8::1:7651") == ("2001:db8::1", 7651)  # older nodes' format
    assert split_address("fe80::1%eth0:7651") == ("fe80::1%eth0", 7651)
    assert split_address("my_node.local:7651") == ("my_node.local", 7651)
    assert parse_addresses("a:1, b:2") == (Peer("", "a", 1), Peer("", "b", 2))


def test_joining_node_rejects_invalid_node_name() -> None:
    with pytest.raises(ConfigError, match="not a valid node name"):
        Config(node_id="n 4", join="a:1")
