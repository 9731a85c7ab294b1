"""Terminal output for cluster members and for previews of membership changes."""

from collections import Counter
from collections.abc import Sequence

from broker.tables import ranges_text, table
from broker.text.formatting import count_text, printable
from broker.wire.status import ClusterStatus, ShardMove


def describe(seen: ClusterStatus) -> str:
    """Format the list of cluster members."""
    if not seen.version:
        state = "the cluster does not exist yet: start a majority of its nodes"
    elif seen.settled:
        state = f"membership version {seen.version}, settled"
    else:
        shards = ", ".join(map(str, seen.moving)) or "none known to this node"
        state = f"membership version {seen.version}, not settled; shards being moved: {shards}"
    if seen.version and seen.replication_factor:
        state += f"; replication factor {seen.replication_factor}"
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
    notes = [
        f"shard {each.shard}: {each.spare} {'has taken' if each.complete else 'is taking'} over "
        f"the replica of {each.absent}"
        for each in seen.stand_ins
    ]
    notes += [
        f"{node.node} will be promoted automatically"
        + (f"; not yet, because {printable(node.waiting)}" if node.waiting else "")
        for node in seen.nodes
        if node.promotes
    ]
    parts = state, table((*heads, "ZONE") if has_zones else heads, rows), "\n".join(notes)
    return "\n\n".join(filter(None, parts))


def replicas_text(replicas: int, down: Sequence[str], tolerated: int | None) -> str:
    """Describe how many failures a new replication factor tolerates, compared with `tolerated`."""

    def failures(count: int) -> str:
        return count_text(count, "failure") if count > 0 else "no failure"

    most = (replicas - 1) // 2
    text = f"with {count_text(replicas, 'replica')} per shard, the cluster will tolerate "
    text += failures(most)
    if tolerated is not None:
        text += f" (now: {tolerated})"
    if down and most:
        text += f", but possibly {failures(most - len(down))} without {', '.join(down)}"
    if replicas % 2 == 0:
        text += f"; {replicas} replicas tolerate no more failures than {replicas - 1}"
    return text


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
