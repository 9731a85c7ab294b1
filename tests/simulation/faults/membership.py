"""Membership changes under load: nodes join, leave, lose their disks and are replaced."""

from typing import TYPE_CHECKING

from tests.simulation.faults.catalogue import CLUSTER
from tests.simulation.schedule import one_of

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

PLACES = one_of(0, 1, 2, 3, 4)


@CLUSTER.kind(8_000)
def join(scene: Scenario) -> bool:
    """Add a new node, which becomes a member once it has caught up."""
    return scene.operator.join()


@CLUSTER.kind(8_000, place=PLACES)
def leave(scene: Scenario, place: int) -> bool:
    """Ask a member to hand over its replicas and leave. The cluster may reject the request."""
    return scene.operator.leave(place)


@CLUSTER.kind(10_000, place=PLACES)
def replace(scene: Scenario, place: int) -> bool:
    """Wipe a member's disk, restart it empty, remove it and add a replacement."""
    return scene.operator.replace(place)
