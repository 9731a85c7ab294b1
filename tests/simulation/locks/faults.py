"""Faults that are specific to locks."""

from typing import TYPE_CHECKING

from tests.simulation.schedule import FaultCatalog, a_client, one_of

if TYPE_CHECKING:
    from tests.simulation.locks.scenario import LocksScenario

LOCKS: FaultCatalog[LocksScenario] = FaultCatalog()


@LOCKS.kind(12_000, client=a_client, place=one_of(*range(8)))
def break_lock(scene: LocksScenario, client: str, place: int) -> bool:
    """Forcibly release a lock from all of its holders, as an operator would."""
    found = scene.lockers.get(client)
    if found is None or found.paused or found.core.error is not None:
        return False
    lock = scene.plan.locks[place % len(scene.plan.locks)]
    found.break_lock(lock.domain, lock.name)
    return True
