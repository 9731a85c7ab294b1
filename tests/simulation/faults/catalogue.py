"""Registry of cluster-level fault kinds."""

from typing import TYPE_CHECKING

from tests.simulation.schedule import FaultCatalog

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

CLUSTER: FaultCatalog[Scenario] = FaultCatalog()
