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
        state = f"version {seen.version} of the list, settled"
    else:
        shards = ", ".join(map(str, seen.moving)) or "none that this node knows of"
        state = (
            f"version {seen.version} of the list, not settled; these shards are moving: {shards}"
        )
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
    heads = ("NODE", "PEER ADDRESS", "STATE", "CONNECTED", "SEEN", "LEADS", "VOTES ON", "LEARNS")
    return f"{state}\n\n{table((*heads, 'ZONE') if has_zones else heads, rows)}"


def removal_text(name: str, left: int, cluster: str = "") -> str:
    """Describe how many members remain after a removal, and how many of them may fail."""
    where = f" in cluster '{printable(cluster)}'" if cluster else ""
    borne = (left - 1) // 2
    loss = f"{borne} of them can fail" if borne else "one more failure stops the cluster"
    return (
        f"{left} {'member is' if left == 1 else 'members are'} left{where} without {name}: {loss}"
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
    return table(("NODE", "COPIES", "THEN"), rows)


def moves_text(moves: Sequence[ShardMove]) -> str:
    """Describe how many shards and bytes will move."""
    copies = sum(len(move.comes) for move in moves)
    size = sum(len(move.comes) * (move.bytes or 0) for move in moves)
    silent = [move.shard for move in moves if move.bytes is None]
    return (
        f"{len(moves)} {'shard moves' if len(moves) == 1 else 'shards move'}: "
        f"{copies} {'copy' if copies == 1 else 'copies'}, about {size / 1e6:,.1f} MB"
        + (f" without shards {ranges_text(silent)}, whose leaders do not answer" if silent else "")
    )
