"""Which shard a queue belongs to, and which nodes keep a shard, by consistent hashing.

Both answers are the same for the same names for ever, on every machine and in every version.

Nodes are chosen by rendezvous hashing: each node gets a weight for the shard, and the heaviest
nodes keep it. With few shards, this alone can give one node twice the share of another. So a node
is skipped if it already has its share of the earlier shards and a quarter more (consistent hashing
with bounded loads).

Shards are placed in the order of their numbers. So adding shards moves none, and adding a node
moves little more than what this node takes over. Nodes in zones are placed by other rules, below.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b


def shard_of(vhost: str, queue: str, shards: int) -> int:
    """The number of a queue's shard, 0 to `shards` - 1; their number is fixed for ever."""
    return _weight(vhost, queue) % shards


def cache_key(vhost: str, cache: str, key: str) -> bytes:
    """Return the bytes that name a cache's key in commands.

    They are unambiguous, because no virtual host and no cache has a NUL in its name.
    """
    return f"{vhost}\0{cache}\0{key}".encode()


def cache_shard(vhost: str, cache: str, key: str, shards: int) -> int:
    """Return the shard of a cache's key. Shard 0 has no such keys."""
    # Clients pass the application's strings, and an f-string would use an enum member's name.
    return 1 + shard_of(vhost, "\0".join((cache, key)), shards - 1)


def replicas_of(shard: int, nodes: Sequence[str], factor: int) -> tuple[str, ...]:
    """Return the nodes that keep a shard, first the one that leads it if all nodes are well.

    All nodes keep shard 0. If there are no more than `factor` nodes, each keeps all shards.
    """
    assert shard >= 0, shard
    assert nodes, "a cluster without nodes"
    assert factor > 0, factor
    ordered = tuple(sorted(nodes))
    if shard == 0 or len(ordered) <= factor:
        turn = shard % len(ordered)
        return ordered[turn:] + ordered[:turn]
    # Larger placements begin with the smaller ones, so a few sizes are enough for all calls.
    return _placement(ordered, factor, 1 << shard.bit_length())[shard]


def preferred_leader(replicas: Sequence[str]) -> str:
    """Return the node that leads a shard if all of its `replicas_of` are well."""
    return replicas[0]


def succession(shard: int, nodes: Sequence[str]) -> tuple[str, ...]:
    """Return the order in which nodes should take over a shard whose leader has gone.

    The order begins at a node that a hash of the shard's number chooses. A leader's shards are some
    way apart in their numbers, so each of two successors gets about half of them.
    """
    ordered = tuple(sorted(nodes))
    turn = _weight("succession", str(shard)) % len(ordered) if ordered else 0
    return ordered[turn:] + ordered[:turn]


@lru_cache(maxsize=64)
def _placement(nodes: tuple[str, ...], factor: int, shards: int) -> list[tuple[str, ...]]:
    """Return the nodes of each of `shards` shards. `nodes` are sorted, and more than `factor`."""
    kept = dict.fromkeys(nodes, 0)
    led = dict.fromkeys(nodes, 0)
    led[nodes[0]] = 1  # shard 0
    placed = [nodes]
    for shard in range(1, shards):
        share_max = -(-5 * shard * factor // (4 * len(nodes)))
        weights = {node: _weight(f"shard {shard}", node) for node in nodes}
        # False sorts before True, so nodes with room come first, whatever their weight.
        wanted = sorted(nodes, key=lambda node: (kept[node] >= share_max, -weights[node]))
        leader, *others = sorted(wanted[:factor], key=lambda node: (led[node], -weights[node]))
        led[leader] += 1
        for node in (leader, *others):
            kept[node] += 1
        placed.append((leader, *sorted(others)))
    return placed


# --- A cluster with zones: machines, racks or data centres that may fail as a whole ---
#
#     rendezvous hashing   the heaviest nodes of different zones, for each shard
#     repair               copies go from the fullest nodes to the emptiest, where zones allow it
#     leaders              are passed on along shards until each node leads about as many


@lru_cache(maxsize=8)
def zoned_placement(
    nodes: tuple[tuple[str, str], ...], factor: int, shards: int
) -> tuple[tuple[str, ...], ...]:
    """Return the nodes of each shard, first the one that leads it if all nodes are well.

    nodes: (name, zone), sorted. A node without a zone is a zone of its own.

    No zone gets two copies of a shard while there are as many zones as copies.
    """
    names = [name for name, _ in nodes]
    zones = {name: zone or f"\0{name}" for name, zone in nodes}
    weights = [{name: _weight(f"shard {shard}", name) for name in names} for shard in range(shards)]
    placed = [names]
    for weight in weights[1:]:
        chosen: list[str] = []
        there = dict.fromkeys(zones.values(), 0)
        for _ in range(min(factor, len(names))):
            left = [name for name in names if name not in chosen]
            chosen.append(min(left, key=lambda name: (there[zones[name]], -weight[name])))
            there[zones[chosen[-1]]] += 1
        placed.append(chosen)
    _even_out(placed, zones, weights)
    leaders = _leaders(placed, names)
    return tuple(
        (leader, *sorted(set(copies) - {leader}))
        for leader, copies in zip(leaders, placed, strict=True)
    )


def _even_out(
    placed: list[list[str]], zones: Mapping[str, str], weights: Sequence[Mapping[str, int]]
) -> None:
    """Move copies from full nodes to others, until all have the same within 15 % or one copy."""
    enough = max(1, sum(map(len, placed[1:])) // (7 * len(zones)))
    kept: dict[str, set[int]] = {name: set() for name in zones}
    for shard, copies in enumerate(placed[1:], 1):
        for name in copies:
            kept[name].add(shard)

    def fits(shard: int, full: str, free: str) -> bool:
        """Return whether a copy may move without more copies in one zone than before."""
        there = [zones[name] for name in placed[shard]]
        return zones[free] == zones[full] or there.count(zones[free]) < there.count(zones[full])

    def next_move() -> tuple[int, str, str] | None:
        pairs = [(len(kept[free]) - len(kept[full]), full, free) for full in kept for free in kept]
        for gap, full, free in sorted(pairs):
            if gap >= -enough:
                break
            able = [shard for shard in kept[full] - kept[free] if fits(shard, full, free)]
            if able:
                lost = {shard: weights[shard][full] - weights[shard][free] for shard in able}
                return min(able, key=lambda shard: (lost[shard], shard)), full, free
        return None

    while move := next_move():
        shard, full, free = move
        placed[shard][placed[shard].index(full)] = free
        kept[full].remove(shard)
        kept[free].add(shard)


def _leaders(placed: Sequence[Sequence[str]], names: Sequence[str]) -> list[str]:
    """Choose one node of each shard, so that each node leads about as many."""
    led = dict.fromkeys(names, 0)
    leaders = []
    for copies in placed:
        leaders.append(min(copies, key=lambda name: (led[name], name)))
        led[leaders[-1]] += 1
    while True:
        most = max(names, key=lambda name: led[name])
        came: dict[str, tuple[str, int]] = {}  # node -> the node and the shard before it
        reached, last = [most], ""
        for node in reached:
            if led[node] < led[most] - 1:
                last = node
                break
            for shard, leader in enumerate(leaders):
                if leader == node:
                    for name in placed[shard]:
                        if name != most and name not in came:
                            came[name] = node, shard
                            reached.append(name)
        if not last:
            return leaders
        led[most], led[last] = led[most] - 1, led[last] + 1
        while last != most:
            before, shard = came[last]
            leaders[shard], last = last, before


def _weight(first: str, second: str) -> int:
    digest = blake2b(f"{first}\0{second}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big")
