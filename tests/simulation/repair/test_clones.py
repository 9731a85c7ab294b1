"""Runs clones and moves at fixed times in the repair simulation."""

import pytest

from tests.simulation.repair.scripts import at, simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("count", "serving"), [(1, 0), (2, 2), (3, 3)])
def test_staging_runs_without_dialing_production(count: int, serving: int) -> None:
    seen = simulate(
        at(4, "clone", count=count, edited="all", age_ms=0, for_ms=14_000),
        at(13, "blackout", down_ms=3000),
    )
    assert seen["serving clones"] == serving


def test_staging_does_not_dial_node_that_its_settings_omit() -> None:
    seen = simulate(
        at(4, "join_promoted"),
        at(14, "clone", count=3, edited="all", age_ms=0, for_ms=12_000),
        at(21, "crash", node="n4", down_ms=100),
    )
    assert seen["serving clones"] == 3


@pytest.mark.parametrize(
    ("count", "edited", "age_ms"),
    [(1, "own", 0), (3, "own", 2000), (2, "cloned", 0), (3, "none", 0)],
)
def test_clones_that_dial_production_replace_no_restarting_node(count, edited, age_ms) -> None:
    simulate(
        at(4, "clone", count=count, edited=edited, age_ms=age_ms, for_ms=21_000),
        at(11, "crash", node="n1", down_ms=6000),
        at(20, "crash", node="n3", down_ms=100),
    )


def test_nodes_move_one_by_one_and_then_together() -> None:
    names = ["n1", "n2", "n3"]
    moves = [at(4 + 7 * i, "move", names=[name], host="new") for i, name in enumerate(names)]
    simulate(*moves, at(30, "blackout", down_ms=100))
    simulate(moves[0], at(11, "move", names=names, host="newer"))
