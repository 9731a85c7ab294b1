"""Assigns queues to shards and shards to nodes by consistent hashing.

For the same names, both assignments must be identical on every machine and in every version.

Nodes are chosen by rendezvous hashing: each node gets a weight for the shard, and the nodes with
the highest weights host it. With few shards, that alone can give one node twice the load of
another, so a node is skipped once it has 25% more than its share of the earlier shards (consistent
hashing with bounded loads).

Shards are placed in numerical order. As a result, adding shards moves no existing shard, and adding
a node moves little more than the shards that the new node takes over. Clusters with zones use the
separate algorithm below.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b

StandInRow = tuple[int, str, str]
"""A shard, an absent node, and the spare node that votes in its place."""


def shard_of(vhost: str, queue: str, shards: int) -> int:
    """Return a queue's shard number, from 0 to `shards` - 1. The shard count never changes."""
    return _weight(vhost, queue) % shards


def cache_key(vhost: str, cache: str, key: str) -> bytes:
    """Encode a cache key as it appears in commands.

    The encoding is unambiguous because virtual host and cache names cannot contain NUL.
    """
    return f"{vhost}\0{cache}\0{key}".encode()


def cache_shard(vhost: str, cache: str, key: str, shards: int) -> int:
    """Return the shard of a cache key. The metadata shard stores no cache keys."""
    # Clients pass the application's strings, and an f-string would use an enum member's name.
    return 1 + shard_of(vhost, "\0".join((cache, key)), shards - 1)


def replicas_of(shard: int, nodes: Sequence[str], factor: int) -> tuple[str, ...]:
    """Return the nodes that host a shard, starting with its preferred leader.

    Every node hosts the metadata shard. With at most `factor` nodes, every node hosts every shard.
    """
    assert shard >= 0, shard
    assert nodes, "the cluster has no nodes"
    assert factor > 0, factor
    ordered = tuple(sorted(nodes))
    if shard == 0 or len(ordered) <= factor:
        turn = shard % len(ordered)
        return ordered[turn:] + ordered[:turn]
    # Adding shards does not move the existing ones, so it is enough to cache the placements for
    # shard counts that are powers of two.
    return _placement(ordered, factor, 1 << shard.bit_length())[shard]


def with_stand_ins(
    home: Sequence[str], rows: Iterable[StandInRow], members: Collection[str]
) -> tuple[list[str], list[StandInRow]]:
    """Apply one shard's rows to its usual nodes. Return its voters and the rows that had an effect.

    Outdated rows have no effect, so other membership changes need not maintain the table.
    """
    voters, used, effective = list(home), set(home), []
    for shard, absent, spare in rows:
        if absent in voters and spare in members and spare not in used:
            voters[voters.index(absent)] = spare
            used.add(spare)
            effective.append((shard, absent, spare))
    return voters, effective


def preferred_leader(replicas: Sequence[str]) -> str:
    """Return the node that leads a shard when all nodes from `replicas_of` are healthy."""
    return replicas[0]


def succession(shard: int, nodes: Sequence[str]) -> tuple[str, ...]:
    """Return the order in which nodes should take over a shard after its leader fails.

    A hash of the shard number selects the first node. This spreads a failed leader's shards over
    the remaining nodes: if there are two, each takes over about half.
    """
    ordered = tuple(sorted(nodes))
    turn = _weight("succession", str(shard)) % len(ordered) if ordered else 0
    return ordered[turn:] + ordered[:turn]


@lru_cache(maxsize=64)
def _placement(nodes: tuple[str, ...], factor: int, shards: int) -> list[tuple[str, ...]]:
    """Return the nodes that host each shard.

    `nodes` must be sorted and must contain more than `factor` nodes.
    """
    kept = dict.fromkeys(nodes, 0)
    led = dict.fromkeys(nodes, 0)
    led[nodes[0]] = 1  # shard 0
    placed = [nodes]
    for shard in range(1, shards):
        share_max = -(-5 * shard * factor // (4 * len(nodes)))
        weights = {node: _weight(f"shard {shard}", node) for node in nodes}
        # False sorts before True, so nodes with spare capacity come first regardless of weight.
        wanted = sorted(nodes, key=lambda node: (kept[node] >= share_max, -weights[node]))
        leader, *others = sorted(wanted[:factor], key=lambda node: (led[node], -weights[node]))
        led[leader] += 1
        for node in (leader, *others):
            kept[node] += 1
        placed.append((leader, *sorted(others)))
    return placed


# --- Placement with zones: machines, racks or data centers that can fail as a unit ---
#
# 1. For each shard, rendezvous hashing chooses the highest-weighted nodes in distinct zones.
# 2. Replicas are moved from the fullest to the emptiest nodes, as far as the zones allow.
# 3. Leadership is moved between the replicas of each shard until it is evenly distributed.


@lru_cache(maxsize=8)
def zoned_placement(
    nodes: tuple[tuple[str, str], ...], factor: int, shards: int
) -> tuple[tuple[str, ...], ...]:
    """Return the nodes that host each shard, starting with its preferred leader.

    `nodes` is a sorted tuple of (name, zone). A node without a zone counts as its own zone. No zone
    hosts two replicas of a shard unless there are fewer zones than replicas.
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
    """Move replicas until the nodes' replica counts differ by at most 15% or by one replica."""
    enough = max(1, sum(map(len, placed[1:])) // (7 * len(zones)))
    kept: dict[str, set[int]] = {name: set() for name in zones}
    for shard, copies in enumerate(placed[1:], 1):
        for name in copies:
            kept[name].add(shard)

    def fits(shard: int, full: str, free: str) -> bool:
        """Return whether a replica can move without concentrating the shard further in one zone."""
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
    """Choose a leader for each shard so that all nodes lead about the same number of shards."""
    led = dict.fromkeys(names, 0)
    leaders = []
    for copies in placed:
        leaders.append(min(copies, key=lambda name: (led[name], name)))
        led[leaders[-1]] += 1
    while True:
        most = max(names, key=lambda name: led[name])
        came: dict[str, tuple[str, int]] = {}  # node -> (previous node, shard) on the search path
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
