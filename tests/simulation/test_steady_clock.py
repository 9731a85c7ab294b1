"""Tests for the simulated monotonic clock with drift and jumps."""

import pytest

from tests.simulation.steady_clock import SteadyClock
from tests.simulation.world import World


def test_clock_reading_converts_to_simulation_time_across_speed_changes() -> None:
    world = World(1)
    clock = SteadyClock(world)
    world.run_until(100)
    clock.set_pace(2.0)
    world.run_until(150)
    assert clock.now == 200
    clock.set_pace(0.5)
    world.run_until(250)
    assert clock.now == 250
    assert [clock.world_at(shown) for shown in (50, 120, 200, 250, 300)] == [50, 110, 150, 250, 350]


def test_clock_jump_does_not_advance_simulation_time() -> None:
    world = World(1)
    clock = SteadyClock(world)
    world.run_until(10)
    clock.leap(500)
    world.run_until(30)
    assert clock.now == pytest.approx(530)
    assert clock.world_at(530) == 30
