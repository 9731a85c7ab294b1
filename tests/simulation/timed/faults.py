"""Faults that target leases: suspended clients, and clocks that exceed their drift bound."""

from typing import TYPE_CHECKING

from tests.simulation.schedule import FaultCatalog, a_client, a_node, between, one_of

if TYPE_CHECKING:
    from tests.simulation.timed.scenario import TimedScenario

PAUSES: FaultCatalog[TimedScenario] = FaultCatalog()
WILD: FaultCatalog[TimedScenario] = FaultCatalog()
"""Clock faults, enabled only in seeds that allow clocks to exceed their bound."""


@PAUSES.kind(3_000, client=a_client, for_ms=one_of(50.0, 700.0, 2_500.0, 9_000.0))
def pause_client(scene: TimedScenario, client: str, for_ms: float) -> bool:
    """Suspend a client, often for longer than its leases last."""
    found = scene.timed.get(client)
    return found is not None and found.pause(for_ms)


@PAUSES.kind(1_500, client=a_client, share=between(0.6, 1.2))
def nap(scene: TimedScenario, client: str, share: float) -> bool:
    """Suspend a client for about one lease duration, so that renewal races with expiry."""
    found = scene.timed.get(client)
    return found is not None and found.pause(scene.lease_ms * share)


@WILD.kind(5_000, node=a_node, pace=one_of(1.1, 1.5, 3.0), for_ms=between(200, 5_000))
def fast_clock(scene: TimedScenario, node: str, pace: float, for_ms: float) -> None:
    """Speed up a node's clock, so that it expires leases early."""
    scene.unsound.add(node)
    clock = scene.nodes[node].clock
    clock.set_pace(pace)
    scene.world.after(for_ms, lambda: clock.set_pace(1.0))


@WILD.kind(5_000, node=a_node, by_ms=one_of(100.0, 450.0, 3_000.0))
def leap(scene: TimedScenario, node: str, by_ms: float) -> None:
    """Move a node's clock forward. The node treats a jump of 500 ms or more as a pause."""
    scene.unsound.add(node)
    scene.nodes[node].clock.leap(by_ms)


@WILD.kind(5_000, client=a_client, pace=one_of(0.3, 0.7, 0.9), for_ms=between(500, 5_000))
def slow_clock(scene: TimedScenario, client: str, pace: float, for_ms: float) -> bool:
    """Slow down a client's clock, so that it relies on its leases for too long."""
    found = scene.timed.get(client)
    if found is None:
        return False
    scene.unsound.add(client)
    found.clock.set_pace(pace)
    scene.world.after(for_ms, lambda: found.clock.set_pace(1.0))
    return True
