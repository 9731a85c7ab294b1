"""Terminal output for cluster members and for previews of membership changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from broker.tables import ranges_text, table
from broker.wire.status import ClusterStatus, ShardMove, printable


def describe(seen: ClusterStatus) -> str:
    """Format the list of cluster members."""
    if not seen.version:
        state = "the cluster does not exist yet: start a majority of its nodes"
    elif seen.settled:
        state = f"membership version {seen.version}, settled"
    else:
        shards = ", ".join(map(str, seen.moving)) or "none known to this node"
        state = f"membership version {seen.version}, not settled; shards being moved: {shards}"
    has_zones = any(node.zone for node in seen.nodes)
    rows = [
        (
            node.node,
            node.address,
            "drained" if node.drained and node.state == "member" else node.state,
            node.connected,
            "yes" if node.known else "never",
            ranges_text(node.leads),
            ranges_text(node.votes),
            ranges_text(node.learns),
            *([node.zone or "-"] if has_zones else []),
        )
        for node in seen.nodes
    ]
    heads = (
        "NODE",
        "PEER ADDRESS",
        "STATE",
        "CONNECTED",
        "SEEN",
        "LEADS",
        "VOTER IN",
        "LEARNER IN",
    )
    return f"{state}\n\n{table((*heads, 'ZONE') if has_zones else heads, rows)}"


def removal_text(name: str, left: int, cluster: str = "", replicas: int = 0) -> str:
    """Describe how many members remain after a removal, and how many of them may fail."""
    where = f" in cluster '{printable(cluster)}'" if cluster else ""
    failures = (min(left, replicas or left) - 1) // 2
    loss = (
        f"the cluster will tolerate {failures} failure{'s' * (failures > 1)}"
        if failures
        else "any further failure will stop the cluster"
    )
    return (
        f"{left} {'member' if left == 1 else 'members'} will remain{where} without {name}: {loss}"
    )


def spread_text(seen: ClusterStatus, moves: Sequence[ShardMove]) -> str:
    """Format a table of each member's replica count before and after the moves."""
    comes = Counter(node for move in moves for node in move.comes)
    goes = Counter(node for move in moves for node in move.goes)
    rows = [
        (node.node, len(node.votes), len(node.votes) + comes[node.node] - goes[node.node])
        for node in seen.nodes
        if node.state == "member"
    ]
    return table(("NODE", "REPLICAS", "AFTER"), rows)


def moves_text(moves: Sequence[ShardMove]) -> str:
    """Describe how many shards and bytes will move."""
    copies = sum(len(move.comes) for move in moves)
    size = sum(len(move.comes) * (move.bytes or 0) for move in moves)
    silent = [move.shard for move in moves if move.bytes is None]
    return (
        f"{len(moves)} {'shard' if len(moves) == 1 else 'shards'} will move: "
        f"{copies} {'replica' if copies == 1 else 'replicas'}, about {size / 1e6:,.1f} MB"
        + (
            f" excluding shards {ranges_text(silent)}, whose leaders did not respond"
            if silent
            else ""
        )
    )
