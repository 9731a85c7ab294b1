"""Tests that `--cluster-nodes` adds no nodes to an existing cluster and logs a warning."""

import random
from dataclasses import replace

from broker.config import Config, Peer
from broker.core.cluster.members.identity import (
    JoinAsk,
    decode_join_response,
    encode_join,
    founding_identity,
)
from broker.core.shard.opening import voters
from broker.server.engine import Engine
from raftlog.memory_store import MemoryStore
from tests.broker.three_nodes import ThreeNodes


def test_configured_nodes_missing_from_cluster_are_logged() -> None:
    three_nodes = ThreeNodes(nodes=("n1",))
    said = "n1: --cluster-nodes lists n2 and n3, but the cluster has no such node"
    three_nodes.run(100)
    assert not [line for line in three_nodes.logs if "--cluster-nodes lists" in line]
    config = three_nodes.configs["n1"]
    more = (Peer("n2", "there", 2), Peer("n3", "there", 3))
    three_nodes.configs["n1"] = replace(config, cluster_nodes=(*config.cluster_nodes, *more))
    three_nodes.start("n1")
    three_nodes.run_until(lambda: any(line.startswith(said) for line in three_nodes.logs))


def test_cluster_bootstraps_with_nodes_recorded_in_data_directory() -> None:
    """The first process may have stopped before shard 0 stored the member list."""
    own = Peer("n1", "here", 1)
    charter = founding_identity(Config(cluster_nodes=(own,), peer_port=1))
    moved = Peer("n1", "there", 1)
    longer = Config(cluster_nodes=(moved, Peer("n2", "there", 2)), peer_port=1)
    first_nodes = charter.first_nodes(longer)
    assert first_nodes == (moved,)
    engine = Engine(
        longer,
        boot=1,
        now_ms=0,
        store=MemoryStore(voters(Config(cluster_nodes=(own,), peer_port=1)), b"disk"),
        random=random.Random(1),
        cluster_id=charter.cluster,
        first_nodes=first_nodes,
    )
    assert [node.node for node in engine.members().nodes] == ["n1"]


def test_node_with_data_reports_existing_cluster_as_soon_as_it_starts() -> None:
    """Otherwise, new nodes starting at the same time would bootstrap a second cluster."""
    for nodes in (("n1",), ("n1", "n2", "n3")):
        three_nodes = ThreeNodes(nodes=nodes)
        engine = three_nodes.start("n1")
        assert exists(engine, three_nodes.configs["n1"])
        assert engine.is_only_voter() is (nodes == ("n1",)), "only a single node yields to a peer"


def test_cluster_exists_once_majority_has_bootstrapped() -> None:
    own, other = Peer("n1", "here", 1), Peer("n2", "here", 2)
    for nodes in ((own,), (own, other)):
        config = Config(cluster_nodes=nodes, peer_port=1)
        store = MemoryStore(voters(config), b"disk")
        engine = Engine(config, boot=1, now_ms=0, store=store, random=random.Random(1))
        assert exists(engine, config) is (nodes == (own,))


def exists(engine: Engine, config: Config) -> bool:
    """Return whether the engine reports an existing cluster to a bootstrapping node."""
    charter = founding_identity(config)
    return decode_join_response(
        engine.handle_join_request(encode_join(JoinAsk("n3", charter)), charter)
    ).exists
