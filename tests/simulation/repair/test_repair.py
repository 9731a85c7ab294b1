"""Runs each fault of the repair simulation at a fixed time, so that it is certain to happen.

To run random schedules, use `python -m tests.simulation run 1-500 --level repair`.
"""

import pytest

from tests.simulation.repair.scripts import (
    FIVE_NODES,
    FIVE_REPLICAS,
    SPARES,
    SPARES_IN_ZONES,
    at,
    simulate,
)

pytestmark = pytest.mark.slow


def test_rebuild_completes_despite_lost_frames_second_wipe_and_leader_crash() -> None:
    seen = simulate(
        at(4, "wipe", place=2, down_ms=100),
        at(4, "loss", share=0.1, for_ms=8000),
        at(4, "wipe_again", later_ms=100, down_ms=100),
        at(11, "crash_rebuilder", shard=0, later_ms=100, down_ms=500),
    )
    assert seen["rebuilds: empty"] == 2


def test_founder_that_began_alone_and_its_old_disk_are_rebuilt() -> None:
    seen = simulate(
        at(4, "wipe_isolated", place=0, for_ms=6000), at(18, "old_disk", place=0, down_ms=100)
    )
    assert seen["founders that began alone"] == 1
    assert (seen["rebuilds: empty"], seen["rebuilds: replaced"]) == (1, 1)


@pytest.mark.parametrize(("keeps_disk", "cause"), [(False, "empty"), (True, "replaced")])
def test_removed_name_is_added_again(keeps_disk: bool, cause: str) -> None:
    seen = simulate(at(4, "remove_and_add", place=1, keeps_disk=keeps_disk))
    assert seen[f"rebuilds: {cause}"] == 1


@pytest.mark.parametrize(
    ("late_ms", "is_isolated", "rebuilds"), [(1000, False, 0), (8000, True, 0), (10_000, False, 1)]
)
def test_node_returns_to_volume_that_is_mounted_late(late_ms, is_isolated, rebuilds) -> None:
    seen = simulate(
        at(4, "late_mount", place=1, late_ms=late_ms, is_isolated=is_isolated),
        at(10, "loss", share=0.05, for_ms=500),
    )
    assert (seen["rebuilds: empty"], seen["rebuilds: replaced"]) == (rebuilds, rebuilds)
    assert seen["founders that began alone"] == is_isolated


def test_all_nodes_wait_for_their_volumes() -> None:
    seen = simulate(at(4, "late_mounts", late_ms=8000))
    assert not seen["founders that began alone"] and not seen["rebuilds: empty"]


def test_five_replicas_lose_two_disks_at_once() -> None:
    wipes = [at(4, "wipe", place=place, down_ms=100) for place in (0, 3)]
    assert simulate(*wipes, seed=FIVE_REPLICAS)["rebuilds: empty"] == 2


def test_damaged_node_keeps_its_data_until_other_replicas_have_it() -> None:
    """Shard 2 is on n2, n3 and n4. Shard 0 keeps its majority, so it could grant the rebuild."""
    seen = simulate(
        at(6, "crash", node="n2", down_ms=15_000),
        at(12, "fatal_damage", place=2),
        seed=FIVE_NODES,
    )
    assert seen["rebuilds: damaged"] == 1


def test_working_nodes_are_rebuilt_when_majority_can_spare_them() -> None:
    seen = simulate(at(4, "scrubbed_damage", place=0), at(4, "request_rebuild", place=1))
    assert (seen["rebuilds: damaged"], seen["rebuilds: requested"]) == (1, 1)


def test_old_copy_is_rebuilt_although_all_nodes_restart() -> None:
    seen = simulate(
        at(4, "roll_back", place=2, age_ms=3000, down_ms=2000), at(8, "blackout", down_ms=500)
    )
    assert seen["rebuilds: outdated"] == 1


def test_one_full_node_causes_no_rejections() -> None:
    seen = simulate(at(4, "full_disk", node="n1", reserves=0.6, for_ms=5000))
    assert (seen["nodes that stood aside"], seen["rejected messages"]) == (1, 0)


@pytest.mark.parametrize("reserves", [0.9, 1.6])
def test_full_node_does_not_stand_aside_without_roomy_majority(reserves: float) -> None:
    seen = simulate(
        at(4, "full_disk", node="n1", reserves=reserves, for_ms=20_000),
        at(4, "full_disk", node="n2", reserves=0.9, for_ms=20_000),
    )
    assert seen["rejected messages"] and not seen["nodes that stood aside"]


def test_full_node_returns_while_another_is_down() -> None:
    seen = simulate(
        at(4, "full_memory", place=2, reserves=0.9, for_ms=20_000),
        at(9, "crash_beside_full", place=0, down_ms=1000),
    )
    assert seen["nodes that stood aside"] == 2


def test_full_node_is_rebuilt_when_backlog_that_filled_it_is_gone() -> None:
    seen = simulate(
        at(4, "small_disk", place=2, reserve=4000, reserves=8, backlog=1000, for_ms=90_000),
        at(45, "loss", share=0.05, for_ms=1000),
    )
    assert seen["rebuilds: full"] == 1 and "failed writes" not in seen


def test_factor_changes_while_nodes_fail_and_join() -> None:
    seen = simulate(
        at(6, "set_replicas", factor=5),
        at(6.3, "outstay", place=4, way="crashed", for_ms=5000),
        at(6.3, "wipe", place=1, down_ms=100),
        at(18, "join_promoted"),
        at(28, "set_replicas", factor=3),
        seed=FIVE_NODES,
    )
    assert (seen["changes of the factor"], seen["rebuilds: empty"]) == (2, 1)


def test_spare_that_dies_while_copying_is_replaced() -> None:
    seen = simulate(
        at(6, "outstay", place=2, way="wiped", for_ms=20_000),
        at(6, "lose_spare", later_ms=0, way="crashed", for_ms=20_000),
        at(18, "loss", share=0.05, for_ms=1000),
        seed=SPARES,
    )
    assert seen["choices of stand-ins"] >= 2 and seen["rebuilds: empty"] == 1


def test_spare_in_same_zone_stays_when_returning_node_fails_again() -> None:
    seen = simulate(
        at(6, "outstay", place=2, way="full", for_ms=8000),
        at(13, "lose_returning", later_ms=0, way="cut off", for_ms=10_000),
        at(22, "loss", share=0.05, for_ms=1000),
        seed=SPARES_IN_ZONES,
    )
    assert seen["choices of stand-ins"] == 2
