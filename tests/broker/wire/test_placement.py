"""Tests that queue and shard placement is deterministic, balanced and moves little data."""

import subprocess
import sys
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.wire.placement import (
    preferred_leader,
    replicas_of,
    shard_of,
    succession,
    zoned_placement,
)

NAMES = st.text(min_size=1, max_size=12)
CLUSTERS = [
    [f"{site}{number}" for number in range(size)] for size in (4, 5, 6, 9) for site in "abcdefgh"
]


def placed(nodes: list[str], shards: int, factor: int = 3) -> list[tuple[str, ...]]:
    return [replicas_of(shard, nodes, factor) for shard in range(1, shards + 1)]


# --- queues to shards ---------------------------------------------------------------------


def test_queue_placement_is_stable() -> None:
    """A change to this mapping would make all existing queues unreachable."""
    assert [shard_of("/", name, 7) for name in ("celery", "mail", "a", "")] == [4, 2, 2, 3]
    assert [shard_of("other", "celery", shards) for shards in (1, 7, 63)] == [0, 0, 49]


def test_placement_is_independent_of_hash_seed() -> None:
    code = (
        "from broker.wire.placement import replicas_of, shard_of\n"
        "print(shard_of('/', 'celery', 997), replicas_of(5, 'abcdef', 3))"
    )
    told = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={"PYTHONHASHSEED": seed, "PYTHONPATH": ":".join(sys.path)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert told == {f"{shard_of('/', 'celery', 997)} {replicas_of(5, 'abcdef', 3)}\n"}


@pytest.mark.slow
@given(vhost=NAMES, queue=NAMES, shards=st.integers(1, 5000))
def test_every_queue_maps_to_valid_shard(vhost: str, queue: str, shards: int) -> None:
    assert 0 <= shard_of(vhost, queue, shards) < shards


def test_queues_spread_evenly_over_shards() -> None:
    counts = Counter(shard_of("/", f"queue-{number}", 7) for number in range(7000))
    assert sorted(counts) == list(range(7))
    assert all(900 < count < 1100 for count in counts.values())


def test_vhost_and_queue_name_are_hashed_unambiguously() -> None:
    assert shard_of("a", "bc", 1 << 60) != shard_of("ab", "c", 1 << 60)


# --- shards to nodes ----------------------------------------------------------------------


@given(
    nodes=st.lists(NAMES, unique=True, min_size=1, max_size=9),
    shard=st.integers(0, 80),
    factor=st.integers(1, 5),
    data=st.data(),
)
def test_replicas_are_distinct_and_independent_of_node_order(
    nodes: list[str], shard: int, factor: int, data: st.DataObject
) -> None:
    replicas = replicas_of(shard, nodes, factor)
    assert len(set(replicas)) == len(replicas)
    assert set(replicas) <= set(nodes)
    assert len(replicas) == (len(nodes) if shard == 0 else min(len(nodes), factor))
    assert replicas_of(shard, data.draw(st.permutations(nodes)), factor) == replicas
    assert preferred_leader(replicas) in replicas


def test_small_cluster_replicates_everywhere_and_rotates_leaders() -> None:
    nodes = ["n1", "n2", "n3"]
    assert [preferred_leader(replicas_of(shard, nodes, 3)) for shard in range(7)] == [
        *nodes,
        *nodes,
        "n1",
    ]
    assert all(set(replicas_of(shard, nodes, 3)) == set(nodes) for shard in range(7))
    assert replicas_of(4, ["alone"], 3) == ("alone",)


@pytest.mark.parametrize("shards", [7, 31, 63, 255])
def test_no_node_gets_much_more_than_its_share(shards: int) -> None:
    for nodes in CLUSTERS:
        kept = Counter(node for replicas in placed(nodes, shards) for node in replicas)
        share_max = -(-5 * 3 * shards // (4 * len(nodes)))
        assert max(kept.values()) <= share_max, (nodes, kept)
        led = Counter(preferred_leader(replicas) for replicas in placed(nodes, shards))
        assert max(led.values()) <= shards / len(nodes) + 2, (nodes, led)


def test_adding_shards_moves_no_replicas() -> None:
    for nodes in CLUSTERS:
        assert placed(nodes, 63)[:7] == placed(nodes, 7)


@pytest.mark.parametrize("shards", [7, 31, 63, 255])
def test_adding_node_moves_few_replicas_between_existing_nodes(shards: int) -> None:
    """The moves are summed over many clusters."""
    copied = taken = 0
    for nodes in CLUSTERS:
        before, after = placed(nodes, shards), placed([*nodes, "new"], shards)
        for old, new in zip(before, after, strict=True):
            gained = set(new) - set(old)
            taken += "new" in gained
            copied += len(gained - {"new"})
    assert taken > 0
    assert copied <= taken * 0.6, (copied, taken)


def test_shards_of_failed_leader_spread_evenly_over_surviving_nodes() -> None:
    nodes = ("n1", "n2", "n3")
    for dead in nodes:
        left = [node for node in nodes if node != dead]
        led = [shard for shard in range(64) if replicas_of(shard, nodes, 3)[0] == dead]
        successors = Counter(succession(shard, left)[0] for shard in led)
        assert set(successors) == set(left)
        assert min(successors.values()) >= len(led) // 3
    assert succession(5, ["b", "a"]) == succession(5, ["a", "b"])
    assert succession(5, []) == ()


# --- nodes in zones -------------------------------------------------------------------------


def in_zones(size: int, zones: int) -> tuple[tuple[str, str], ...]:
    """Return `size` nodes spread over `zones` zones, or without zones if that is 0."""
    names = [f"n{number}" for number in range(size)]
    return tuple(sorted((name, f"z{i % zones}" if zones else "") for i, name in enumerate(names)))


@given(
    zones=st.dictionaries(NAMES, st.sampled_from(["", "a", "b", "c", "d"]), min_size=1, max_size=9),
    factor=st.integers(1, 5),
)
def test_replicas_use_distinct_zones_where_possible(zones: dict[str, str], factor: int) -> None:
    placement = zoned_placement(tuple(sorted(zones.items())), factor, 8)
    apart = {zone or f"only {name}" for name, zone in zones.items()}
    assert set(placement[0]) == set(zones)
    for replicas in placement[1:]:
        assert len(set(replicas)) == len(replicas) == min(factor, len(zones))
        used = {zones[name] or f"only {name}" for name in replicas}
        assert len(used) == min(len(replicas), len(apart))


def fair_shares(zones: Counter[str], copies: int, shards: int) -> dict[str, float]:
    """Return the ideal replica count per node by zone, given one replica per shard and zone."""
    shares, nodes = {}, zones.total()
    for zone, size in zones.most_common():
        shares[zone] = min(shards / size, copies / nodes)
        copies, nodes = copies - shares[zone] * size, nodes - size
    return shares


@pytest.mark.parametrize("zones", [0, 3, 4, 5, 6])
@pytest.mark.parametrize("size", range(3, 17))
def test_replicas_and_leaders_are_balanced_within_15_percent(size: int, zones: int) -> None:
    """The tolerance is at least one shard. Nodes of a small zone may need a larger share."""
    if size < zones:
        return
    nodes = in_zones(size, zones)
    placement = zoned_placement(nodes, 3, 64)
    kept = Counter(name for replicas in placement[1:] for name in replicas)
    led = Counter(preferred_leader(replicas) for replicas in placement)
    shares = fair_shares(Counter(zone or name for name, zone in nodes), 3 * 63, 63)
    for name, zone in nodes:
        share = shares[zone or name]
        assert abs(kept[name] - share) <= max(0.15 * share, 1)
        assert abs(led[name] - 64 / size) <= 1


@pytest.mark.parametrize("zones", [0, 3, 4, 5])
def test_adding_node_to_zone_moves_few_other_replicas(zones: int) -> None:
    copied = taken = 0
    for size in range(4, 16):
        before = zoned_placement(in_zones(size, zones), 3, 64)
        after = zoned_placement(in_zones(size + 1, zones), 3, 64)
        for old, new in zip(before[1:], after[1:], strict=True):
            gained = set(new) - set(old)
            taken += f"n{size}" in gained
            copied += len(gained - {f"n{size}"})
    assert copied <= taken * 0.6, (copied, taken)
