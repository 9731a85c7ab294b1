"""Changes and inspects the members and leaders of an in-process cluster."""

import random
from typing import Any

from broker.config import Config, Peer
from broker.core.cluster.members.changes import OK
from broker.server.engine import Engine
from raftlog.memory_store import MemoryStore
from tests.broker.three_nodes import NODES, ThreeNodes

ANSWER_TICKS = 100
SHARDS = 6


def settled(shards: int = 2, **settings: int) -> ThreeNodes:
    """Return a bootstrapped cluster in which every node's disk is registered."""
    three_nodes = ThreeNodes(shards=shards, **settings)
    three_nodes.run_until(
        lambda: all(
            engine.members().settled and all(node.known for node in engine.members().nodes)
            for engine in three_nodes.engines.values()
        )
    )
    return three_nodes


def ask(
    three_nodes: ThreeNodes,
    kind: str,
    name: str,
    port: int = 0,
    at: str = "n2",
    shards: tuple[int, ...] = (),
    **options: Any,
) -> tuple[int, str]:
    """Submit a membership command to node `at` and poll for its code and message."""
    changes = three_nodes.engines[at].changes
    number = changes.begin(kind, name, "here" if port else "", port, shards, **options)
    for _ in range(ANSWER_TICKS):
        verdict = changes.poll(number)
        if verdict is not None:
            changes.end(number)
            return verdict.code, verdict.text
        three_nodes.run(1)
    raise AssertionError(f"no answer to {kind} {name}: {three_nodes.logs[-5:]}")


def start_new(three_nodes: ThreeNodes, name: str, port: int) -> Engine:
    """Start a node with the member list that it would receive when joining."""
    founder = three_nodes.configs["n1"]
    peers = (*founder.cluster_nodes, Peer(name, "here", port))
    three_nodes.configs[name] = Config(
        node_id=name, cluster_nodes=peers, peer_port=port, shards=founder.shards
    )
    three_nodes.disks[name] = MemoryStore({}, f"disk of {name}".encode())
    engine = Engine(
        three_nodes.configs[name],
        boot=99,
        now_ms=three_nodes.now_ms,
        store=three_nodes.disks[name],
        random=random.Random(9),
        cluster_id=founder.cluster_id,
    )
    three_nodes.engines[name] = engine
    return engine


def promote(three_nodes: ThreeNodes, name: str) -> None:
    """Retry `promote`, as an operator would, until the node has caught up."""
    three_nodes.run_until(lambda: ask(three_nodes, "promote", name)[0] == OK)


def leader(three_nodes: ThreeNodes, shard: int = 0) -> str:
    return next(
        name
        for name, engine in three_nodes.engines.items()
        if shard in engine.shards and engine.shards[shard].in_service
    )


def is_settled(three_nodes: ThreeNodes) -> bool:
    """Return whether every node that was not dismissed considers the cluster settled."""
    return all(
        engine.members().settled and not engine.members().moving
        for engine in three_nodes.engines.values()
        if engine.verdict is None
    )


def choose(three_nodes: ThreeNodes, kind: str, name: str, *shards: int) -> tuple[int, str]:
    return ask(three_nodes, kind, name, shards=shards)


def spread(three_nodes: ThreeNodes) -> list[int]:
    """Return the number of shards that each node leads."""
    return [len(led_by(three_nodes, name)) for name in NODES]


def led_by(three_nodes: ThreeNodes, name: str) -> set[int]:
    shards = three_nodes.engines[name].shards
    return {number for number, shard in shards.items() if shard.in_service}
